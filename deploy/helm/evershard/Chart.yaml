apiVersion: v2
name: evershard
description: A fault-tolerant parameter server for distributed ML training
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.27.0-0"
