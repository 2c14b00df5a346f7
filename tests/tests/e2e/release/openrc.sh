#!/bin/sh
# Makes host-b boot as Alpine does, with busybox's init and OpenRC. It has no service that would touch the shared kernel.
rm -rf /etc/init.d/* /etc/runlevels /etc/rc?.d /usr/lib/systemd/systemd
mkdir -p /etc/runlevels/sysinit /etc/runlevels/boot /etc/runlevels/default /etc/runlevels/shutdown
printf '#!/bin/sh\nexec busybox init\n' >/usr/lib/systemd/systemd
chmod +x /usr/lib/systemd/systemd
printf 'rc_sys=lxc\nrc_cgroup_cleanup=YES\n' >/etc/rc.conf

cat >/etc/inittab <<END
::sysinit:/sbin/openrc sysinit
::wait:/sbin/openrc default
::wait:/bin/touch /run/booted
::shutdown:/sbin/openrc shutdown
END

add_service() {
  printf '#!/sbin/openrc-run\n%s\n' "$2" >"/etc/init.d/$1"
  chmod +x "/etc/init.d/$1"
  ln -s "/etc/init.d/$1" /etc/runlevels/default/
}

add_service networking 'depend() { provide net; }
start() { ip link set lo up && ip link set lan0 up && ip address add 192.0.2.2/24 dev lan0 && ip route add default via 192.0.2.254; }'
add_service sshd 'supervisor=supervise-daemon command=/usr/sbin/sshd command_args="-D -o UsePAM=no"
start_pre() { mkdir -p /run/sshd; }'
add_service docker 'supervisor=supervise-daemon command=/usr/sbin/dockerd retry=TERM/30/KILL/5 error_log=/var/log/docker.log
depend() { need net; }'
