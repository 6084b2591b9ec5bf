"""What nodes do for each other over their network: measure links, and wake sleeping neighbours. Private."""
