#!/usr/bin/env bash
# Runs a command in namespaces of its own. They have no route out, and all their processes end with the command.
set -euo pipefail

if [ "$$" != 1 ]; then
    exec unshare --net --mount --uts --ipc --pid --fork --kill-child --mount-proc "$0" "$@"
fi

export PATH="$PATH:/usr/sbin" EVERSHARD_TEST_ISOLATED=1
mount -t tmpfs -o mode=755 tmpfs /run
mount -t tmpfs tmpfs /dev/shm
ip link set lo up

# The names of slurm_cluster.py. No other one is looked up.
hostname controller
{
    echo "127.0.0.1 localhost"
    echo "10.99.0.100 controller"
    for node in $(seq 9); do echo "10.99.0.$node node$node"; done
} > /run/hosts
printf '%s: files\n' passwd group hosts > /run/nsswitch.conf
mount --bind /run/hosts /etc/hosts
mount --bind /run/nsswitch.conf /etc/nsswitch.conf
ip link add switch up type bridge
ip address add 10.99.0.100/24 dev switch

# As the first process, this shell collects the orphans.
"$@" &
wait $!
