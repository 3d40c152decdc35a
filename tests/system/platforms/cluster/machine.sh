# Machine number $1 of three, in a container. Its address is SUBNET.0.1N, and those of its pods are SUBNET.N.0/24.
ip route del default
for other in 1 2 3; do
    [ "$other" = "$1" ] || ip route add "$SUBNET.$other.0/24" via "$SUBNET.0.1$other"
done
# This lets the test call the pods.
sysctl -q net.ipv4.conf.eth0.proxy_arp=1 net.ipv4.neigh.eth0.proxy_delay=0

mount --make-rshared /
# These mounts show only this container's part of the hierarchy.
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    # With cgroup v2, a group can only pass controllers on if it has no processes of its own.
    mount -o remount,bind,rw /sys/fs/cgroup
    mkdir /sys/fs/cgroup/machine
    until sed 's/[a-z_]\+/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control; do
        xargs -n 1 </sys/fs/cgroup/cgroup.procs >/sys/fs/cgroup/machine/cgroup.procs
        sleep 0.2
    done
else
    for own in /sys/fs/cgroup/*; do mount -o remount,bind,rw "$own"; done
fi
ln -s /dev/null /dev/kmsg
# The kubelet would change these for the whole host, so it gets copies.
for name in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys \
    kernel/keys/root_maxbytes; do
    copy=/run/$(basename $name)
    cat /proc/sys/$name >"$copy" && mount --bind "$copy" /proc/sys/$name || exit
done

mkdir -p /etc/cni/net.d
cat >/etc/cni/net.d/pods.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [
    {"type": "bridge", "isDefaultGateway": true, "ipam": {"type": "host-local", "subnet": "$SUBNET.$1.0/24"}}
]}
END
containerd --config /cluster/containerd.toml &
until ctr version >/dev/null 2>&1; do sleep 0.2; done
exec kubelet --config /cluster/kubelet.yaml --kubeconfig /cluster/kubeconfig \
    --node-ip "$SUBNET.0.1$1" --cluster-dns "$SUBNET.0.2" --housekeeping-interval 1m
