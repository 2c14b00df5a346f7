//! Searches all namespaces of the machine for members' interfaces, to recover a lost journal.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;

use ipnet::{IpNet, Ipv4Net};

use super::route::RouteFilter;
use super::socket::Rtnl;
use super::wireguard::{Wireguard, interface_group};
use crate::kernel::FoundInterface;
use crate::linux::netns;
use crate::model::state::NetnsRef;

/// Searches all namespaces that are mounted or used by a process. Skips those that cannot be entered.
pub(crate) fn find(wireguard: &Wireguard, members: &BTreeSet<String>) -> Vec<FoundInterface> {
    if members.is_empty() {
        return Vec::new();
    }
    let mut seen = BTreeSet::new();
    let mut found = Vec::new();
    // Search mounted namespaces first, because their paths stay valid when processes exit.
    for path in mounted().into_iter().chain(of_processes()) {
        let Ok(namespace) = netns::open(&path) else { continue };
        let Ok(inode) = rustix::fs::fstat(&namespace).map(|stat| stat.st_ino) else { continue };
        if seen.insert(inode)
            && let Ok(Ok(here)) =
                netns::enter(namespace.as_fd(), || search_netns(wireguard, &path, inode, members))
        {
            found.extend(here);
        }
    }
    found
}

fn search_netns(
    wireguard: &Wireguard,
    path: &std::path::Path,
    inode: u64,
    members: &BTreeSet<String>,
) -> io::Result<Vec<FoundInterface>> {
    let netns = NetnsRef { path: path.to_owned(), cookie: netns::cookie()? };
    let mut rtnl = Rtnl::open()?;
    let mut found = Vec::new();
    for (ifname, link) in rtnl.links()? {
        let marked = members.iter().find(|member| link.group == interface_group(member));
        let Some(member) = marked else { continue };
        if let Some(private_key) = wireguard.private_key(member, &link)? {
            let (member, netns) = (member.clone(), netns.clone());
            let subnet = subnet(&mut rtnl, link.index)?;
            let is_in_engine = matches!(wireguard, Wireguard::Userspace(_));
            found.push(FoundInterface { member, netns, inode, ifname, private_key, subnet, is_in_engine });
        }
    }
    Ok(found)
}

/// Destination of our IPv4 route through the link.
fn subnet(rtnl: &mut Rtnl, link: u32) -> io::Result<Option<Ipv4Net>> {
    let routes = rtnl.routes(RouteFilter::Owned)?.into_iter().filter(|route| route.index == Some(link));
    Ok(routes.filter(|route| !route.unreachable).find_map(|route| match route.destination {
        IpNet::V4(subnet) => Some(subnet),
        IpNet::V6(_) => None,
    }))
}

fn mounted() -> Vec<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    mounts.lines().filter_map(mounted_namespace).collect()
}

/// Returns the mount point of a network namespace, given a line of proc(5) mountinfo:
/// `id parent major:minor root mount-point …`. The root of a network namespace is `net:[inode]`.
fn mounted_namespace(line: &str) -> Option<PathBuf> {
    let mut fields = line.split(' ').skip(3);
    let is_namespace = fields.next()?.starts_with("net:[");
    is_namespace.then(|| fields.next().map(unescape))?
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(text: &str) -> PathBuf {
    let mut parts = text.split('\\');
    let mut bytes: Vec<u8> = parts.next().unwrap_or_default().into();
    for part in parts {
        let digits = part.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
        match digits {
            Some(byte) => {
                bytes.push(byte);
                bytes.extend(&part.as_bytes()[3..]);
            }
            None => bytes.extend(part.as_bytes()),
        }
    }
    PathBuf::from(OsString::from_vec(bytes))
}

fn of_processes() -> Vec<PathBuf> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter(|e| e.file_name().to_string_lossy().bytes().all(|b| b.is_ascii_digit()));
    let mut paths: Vec<PathBuf> = processes.map(|process| process.path().join("ns/net")).collect();
    paths.sort();
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mounted_namespaces_are_parsed_from_mountinfo() {
        let cases = [
            (
                "412 25 0:4 net:[4026532281] /run/netns/a\\040b rw shared:1 - nsfs nsfs rw",
                Some("/run/netns/a b"),
            ),
            ("413 25 0:4 mnt:[4026532282] /run/x rw - nsfs nsfs rw", None),
            ("25 1 8:1 / / rw - ext4 /dev/sda1 rw", None),
            ("", None),
        ];
        for (line, path) in cases {
            assert_eq!(mounted_namespace(line), path.map(PathBuf::from), "{line}");
        }
    }
}
