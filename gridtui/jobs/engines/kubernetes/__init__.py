"""The engine `kubernetes`: one indexed Job per batch of attempts.

engine      the protocol
api         kubeconfig, requests, watches and exec; the only module that needs lightkube
manifests   start requests to API objects; `pod.sh` runs in the pods
batches     create, mark and delete the queue's Jobs
cluster     the queue's pods and the cluster's nodes
reports     API objects to reports and nodes
transfers   inputs, logs and outputs
"""

from .engine import KubernetesEngine

__all__ = ["KubernetesEngine"]
