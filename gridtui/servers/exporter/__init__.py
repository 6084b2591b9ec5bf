"""The fleet in Prometheus. `check` imports this package, so only `server` may load prometheus_client.

families  names, labels and values of the metrics
server    the HTTP endpoint of a started fleet
file_sd   the inventory as scrape targets
grafana   a dashboard of the metrics
"""
