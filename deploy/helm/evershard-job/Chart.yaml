apiVersion: v2
name: evershard-job
description: A torchrun job that trains on an Evershard cluster, and continues through the loss of its pods
version: 0.11.0
appVersion: "0.11.0"
# For the Job's successPolicy.
kubeVersion: ">=1.31.0-0"
