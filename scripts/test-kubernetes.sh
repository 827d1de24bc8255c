#!/usr/bin/env bash
# Follows docs/operations/kubernetes.md on a real Kubernetes of four machines, in namespaces without a route out.
# Arguments go to pytest. It needs root and cgroup v1, pulls no image, and changes no kernel setting or service.
# EVERSHARD_BIN names the server, with evershardctl beside it, and Python must then find the evershard package.
# Without it, both are built, and so is the release that the upgrade starts from. With it, the upgrade starts from that
# release's chart, but from its programs only if RELEASE_DIR has them.
# KUBERNETES_PREFIX names an environment that has the conda-forge packages below.
source "$(dirname "$0")/common.sh"
source scripts/release.sh

[ "$(id -u)" -eq 0 ] || fail "kubelets and network namespaces need root"
export PATH="$PATH:/usr/sbin"
for tool in containerd ctr runc ip iptables unshare nsenter pgrep openssl; do
    command -v "$tool" > /dev/null ||
        fail "$tool is missing: install containerd, runc, iproute2, iptables, util-linux, procps and openssl"
done
kubernetes="${KUBERNETES_PREFIX:-$(conda_environment kubernetes-1.34-node "250 MB" \
    kubernetes-{server,node,client}=1.34 kubernetes-helm=4 etcd coredns cni-plugins)}" ||
    fail "Kubernetes, Helm, etcd and CoreDNS come from conda-forge, which needs micromamba"

if [ -z "${EVERSHARD_BIN:-}" ] || [ -n "${RELEASE_DIR:-}" ]; then
    [ -n "${EVERSHARD_BIN:-}" ] || scripts/setup.sh build test demo
    use_release make
    export PREVIOUS_RELEASE="$release"
fi
if [ -z "${EVERSHARD_BIN:-}" ]; then
    use_rocksdb
    build_programs
    scratch="$(mktemp -d)"
    trap 'rm -rf "$scratch"' EXIT
    use_development_package "$scratch"
fi

EVERSHARD_BIN="$(realpath -e "$EVERSHARD_BIN")"
export EVERSHARD_BIN PREVIOUS_COMMIT="$commit" PYTHONPATH="$PWD/deploy/tests${PYTHONPATH:+:$PYTHONPATH}"
PATH="$kubernetes/bin:$(dirname "$EVERSHARD_BIN"):$PATH"
# The files are not named test_*.py, so that `make test-deploy` leaves them out.
"$VENV/bin/python" -m kube.rig.sandbox \
    "$VENV/bin/python" -m pytest -q -rfEs -p no:cacheprovider -o 'python_files=check_*.py' deploy/tests/kube "$@"
