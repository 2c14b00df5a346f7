//! Finds out which proxies have a configuration file. A Traefik with one ignores its flags and its environment.
//!
//! No file is opened: it is enough that one exists.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fs, io};

use parking_lot::Mutex;

/// Where Traefik looks if `--configFile` names no file that exists.
const DEFAULT_FILES: [&str; 4] =
    ["/etc/traefik/traefik", "$XDG_CONFIG_HOME/traefik", "$HOME/.config/traefik", "./traefik"];
const EXTENSIONS: [&str; 3] = ["toml", "yaml", "yml"];
/// The kernel has the same limit.
const LINKS_MAX: usize = 40;

/// Whether each proxy has a file, by the id of its container's first process.
#[derive(Default)]
pub(in crate::catalog) struct ProxyFiles(Mutex<BTreeMap<u32, bool>>);

impl ProxyFiles {
    /// False until the proxy has been examined.
    pub(in crate::catalog) fn has_file(&self, pid: u32) -> bool {
        self.0.lock().get(&pid) == Some(&true)
    }

    /// Examines a proxy only once, because Traefik looks for its file only when it starts.
    pub(in crate::catalog) async fn examine(&self, pid: u32, named_file: Option<String>) {
        if self.0.lock().contains_key(&pid) {
            return;
        }

        // The container's mounts can hang.
        let found = tokio::task::spawn_blocking(move || process_has_file(pid, named_file.as_deref())).await;
        self.0.lock().insert(pid, matches!(found, Ok(Ok(true))));
    }

    /// Forgets all other processes, whose ids may be used again.
    pub(in crate::catalog) fn retain(&self, pids: &BTreeSet<u32>) {
        self.0.lock().retain(|pid, _| pids.contains(pid));
    }
}

fn process_has_file(pid: u32, named_file: Option<&str>) -> io::Result<bool> {
    let root = PathBuf::from(format!("/proc/{pid}/root"));
    let directory = fs::read_link(format!("/proc/{pid}/cwd"))?;
    let environment = fs::read(format!("/proc/{pid}/environ"))?;

    let paths = candidates(named_file, &String::from_utf8_lossy(&environment));
    Ok(paths.iter().any(|path| exists_below(&root, &directory.join(path))))
}

/// The paths that Traefik tries. The variables of `environment` end with a zero byte.
fn candidates(named_file: Option<&str>, environment: &str) -> Vec<String> {
    let mut paths = Vec::from_iter(named_file.map(|path| expand(path, environment)));
    for base in DEFAULT_FILES {
        for extension in EXTENSIONS {
            paths.push(expand(&format!("{base}.{extension}"), environment));
        }
    }

    paths.retain(|path| !path.is_empty());
    paths
}

/// Replaces `$NAME` and `${NAME}`. A variable that is not set is empty.
fn expand(path: &str, environment: &str) -> String {
    let mut parts = path.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(part.len());
        let braced = part.strip_prefix('{').and_then(|inner| inner.split_once('}'));
        let (name, rest) = braced.unwrap_or(part.split_at(end));

        let mut values =
            environment.split('\0').filter_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        expanded.push_str(values.next().unwrap_or_default());
        expanded.push_str(rest);
    }
    expanded
}

/// Whether a process with this root directory finds a path. The kernel would resolve absolute links from the agent's root,
/// and `RestrictSUIDSGID=` in the agent's unit rules out openat2(2).
fn exists_below(root: &Path, path: &Path) -> bool {
    let mut resolved = PathBuf::new();
    let mut remaining = Vec::from_iter(path.iter().rev().map(OsString::from));
    let mut links = 0;

    while let Some(name) = remaining.pop() {
        if name == "/" {
            resolved.clear();
            continue;
        }
        if name == ".." {
            resolved.pop();
            continue;
        }

        match fs::read_link(root.join(&resolved).join(&name)) {
            Ok(target) if links < LINKS_MAX => {
                links += 1;
                remaining.extend(target.iter().rev().map(OsString::from));
            }
            // It exists, and is no link.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => resolved.push(name),
            _ => return false,
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn paths_have_the_values_of_variables() {
        let paths = candidates(Some("${DIR}/$NAME.yml"), "DIRECTORY=no\0DIR=/config\0NAME=a\0HOME=/root\0");
        for expected in ["/config/a.yml", "/root/.config/traefik.toml", "/traefik.yaml", "./traefik.yml"] {
            assert!(paths.iter().any(|path| path == expected), "{expected}: {paths:?}");
        }
        assert_eq!(candidates(Some("$UNSET"), ""), candidates(None, ""));
    }

    #[test]
    fn links_stay_in_the_container() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("config")).unwrap();
        fs::write(root.join("config/traefik.yml"), "").unwrap();
        symlink("/config", root.join("absolute")).unwrap();
        symlink("../../../config", root.join("config/relative")).unwrap();
        symlink("/proc", root.join("outside")).unwrap();
        symlink("loop", root.join("loop")).unwrap();

        for path in ["/absolute/traefik.yml", "/config/relative/./traefik.yml"] {
            assert!(exists_below(root, Path::new(path)), "{path}");
        }
        for path in ["/absolute/traefik.toml", "/outside", "/loop", "/config/traefik.yml/below"] {
            assert!(!exists_below(root, Path::new(path)), "{path}");
        }
    }
}
