//! A real sshd on a test machine.

use std::fs;

use crate::machines::machine::Machine;
use crate::process;

/// Lets root on `client` log in to `server`: as root, and as `pi`, who may use sudo without a password.
#[track_caller]
pub fn admit(client: &Machine, server: &Machine) {
    process::need(&["ssh", "sshd", "sudo"]);
    // The machines share this one's files, but must not use its keys or configuration.
    let make_key = "mkdir -p /root/.ssh && mount -t tmpfs -o mode=700 keys /root/.ssh && cd /root/.ssh \
                    && ssh-keygen -q -t ed25519 -N '' -f id_ed25519 && echo 'StrictHostKeyChecking accept-new' >config";
    client.run(&format!("mountpoint -q /root/.ssh || {{ {make_key}; }}")).ok();
    fs::copy(client.file("/root/.ssh/id_ed25519.pub"), server.file("/etc/ssh/lab.pub"))
        .expect("the key can be copied");
    let options = "-f /dev/null -h /etc/ssh/lab-host -p 22 -p 2222 -o AuthorizedKeysFile=/etc/ssh/lab.pub -o StrictModes=no";
    server
        .run(&format!(
            "useradd -m -p '*' -s /bin/bash pi && usermod -p '*' root && echo 'pi ALL=(ALL) NOPASSWD:ALL' >/etc/sudoers \
             && echo 'Defaults !fqdn' >>/etc/sudoers && rm -f /run/nologin && mkdir -p /run/sshd \
             && ssh-keygen -q -t ed25519 -N '' -f /etc/ssh/lab-host && /usr/sbin/sshd {options}"
        ))
        .ok();
}
