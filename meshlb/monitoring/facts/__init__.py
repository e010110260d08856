"""Collects the measurements that the monitoring rules judge: of clients, pools and limits."""
