"""The charts and docs/operations/kubernetes.md on a real Kubernetes. Run these with scripts/test-kubernetes.sh."""
