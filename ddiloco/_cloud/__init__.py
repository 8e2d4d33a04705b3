"""Starts runs on Google Cloud, on TPU VMs or on GKE."""
