#!/bin/sh
# Gives the network namespace with this number a name, a home, and its own /etc and /usr/local/bin. The commands in `bin` reach it then.
set -eu
machine=/run/machines/10.0.0.$1
mkdir -p "$machine/home" "$machine/bin" "$machine/etc/systemd/system"
for file in alternatives default ld.so.cache protocols services ufw; do
    [ ! -e "/etc/$file" ] || cp -RP "/etc/$file" "$machine/etc"
done
ip netns exec "$1" unshare --mount --uts sh -ec "
    hostname s$1
    mount --bind $machine/bin /usr/local/bin
    mount --bind $machine/etc /etc
    echo \$\$ >$machine/pid
    exec sleep infinity" &
timeout 30 sh -c "until [ -s $machine/pid ]; do sleep 0.1; done"
