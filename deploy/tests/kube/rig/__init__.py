"""A Kubernetes cluster of several machines on one host, with Kubernetes' default timers.

It cannot affect the host or reach anything beyond it:

- `sandbox` runs the tests in namespaces without a route out, in which the host's /run, and so its Docker, is hidden.
- `machine.sh` shows each kubelet the kernel's settings read-only, and gives it a /var/lib of its own.
- `images` builds every image locally, and `cluster` admits no pod that would pull one.

A power failure does not lose the page cache, and any machine can mount any volume, like a network disk.
"""
