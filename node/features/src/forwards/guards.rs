//! The targets that must never be dialled on behalf of a container.

use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

/// Amazon's metadata service, which hands out the host's credentials. Its IPv4 address is link-local.
const METADATA_IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254);
/// Whoever reaches a socket of these programs is root on the host.
const GUARDED_PROGRAMS: [&str; 5] = ["warren", "docker", "podman", "containerd", "crio"];

/// Fails with the reason why an address must not be exposed.
pub fn check_outside_address(address: IpAddr) -> Result<(), String> {
    let address = address.to_canonical();
    let is_link_local = match address {
        IpAddr::V4(address) => address.is_link_local(),
        IpAddr::V6(address) => address.is_unicast_link_local() || address == METADATA_IPV6,
    };

    if is_link_local {
        Err(format!("{address} is link-local, and may hand out this host's cloud credentials"))
    } else if address.is_unspecified() || address.is_multicast() || address == IpAddr::from([255; 4]) {
        Err(format!("{address} is not the address of one server"))
    } else {
        Ok(())
    }
}

/// Fails with the reason why a socket must not be exposed.
pub fn check_outside_socket(path: &Path) -> Result<(), String> {
    let real_path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let name = real_path.file_name().unwrap_or_default().to_string_lossy();
    for program in GUARDED_PROGRAMS {
        if name.starts_with(&format!("{program}.sock"))
            || real_path.starts_with(Path::new("/run").join(program))
        {
            return Err(format!(
                "{} belongs to {program}, and would give the containers control of this host",
                path.display()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_sockets_that_control_the_host_are_not_exposed() {
        for address in
            ["169.254.169.254", "::ffff:169.254.169.254", "fe80::1", "fd00:ec2::254", "0.0.0.0", "224.0.0.1"]
        {
            assert!(check_outside_address(address.parse().unwrap()).is_err(), "{address}");
        }
        for address in ["127.0.0.1", "::1", "192.168.7.2"] {
            assert_eq!(check_outside_address(address.parse().unwrap()), Ok(()));
        }

        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("podman.sock"), "").unwrap();
        std::os::unix::fs::symlink("podman.sock", dir.path().join("harmless")).unwrap();
        for name in ["docker.sock", "containerd.sock.ttrpc", "harmless"] {
            assert!(check_outside_socket(&dir.path().join(name)).is_err(), "{name}");
        }
        assert_eq!(check_outside_socket(&dir.path().join("redis.sock")), Ok(()));
    }
}
