#!/usr/bin/env bash
# The first process of a machine. machine.py starts it in new namespaces: machine.sh DIRECTORY ADDRESS HIERARCHY...
set -euo pipefail
[ "$$" = 1 ] && [ -n "${EVERSHARD_TEST_SANDBOX:-}" ] || { echo "only machine.py may start this" >&2; exit 1; }
cd "$1"
address="$2"
hostname "$(basename "$1")"

# The host's containerd and Docker keep their sockets and data in these places.
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
mount --bind var/lib /var/lib
mount --bind var/log /var/log

# The machine sees its own cgroups as the root, and can change nothing else in /sys.
umount --lazy /sys
mount -t sysfs -o ro sysfs /sys
mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
for hierarchy in "${@:3}"; do
    directory="/sys/fs/cgroup/${hierarchy#name=}"
    mount -t cgroup -o "$hierarchy,X-mount.mkdir" cgroup "$directory"
    # A hierarchy such as cpu,cpuacct is also looked up under each of its controllers.
    for controller in ${hierarchy//,/ }; do
        [ -e "/sys/fs/cgroup/${controller#name=}" ] || ln -s "$directory" "/sys/fs/cgroup/$controller"
    done
done

# Only the settings of the machine's own network stay writable. Plain files stand in for those that the kubelet checks.
mount --bind /proc/sys /proc/sys
mount --bind /proc/sys/net /proc/sys/net
mount -o remount,bind,ro /proc/sys
for setting in sysctl/*; do
    name="${setting#sysctl/}"
    mount --bind "$setting" "/proc/sys/${name//.//}"
done
mount --bind /dev/null /dev/kmsg
echo 1 > /proc/sys/net/ipv4/ip_forward

# Containers must see the volumes that the kubelet mounts. This does not reach the host, as the mounts were private.
mount --make-rshared /

containerd --config containerd.toml &>> /var/log/containerd.log &
for _ in $(seq 600); do [ -S /run/containerd/containerd.sock ] || sleep 0.1; done
ctr --namespace k8s.io images import ../images.tar
kube-proxy --config kube-proxy.json &>> /var/log/kube-proxy.log &
kubelet --config kubelet.json --kubeconfig "$KUBECONFIG" --node-ip "$address" &>> /var/log/kubelet.log &
wait
