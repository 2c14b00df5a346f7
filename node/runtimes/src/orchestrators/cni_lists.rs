//! CNI plugin lists on disk, and the agent's entries in them.

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use node_agent::store::{create_directories, gone, sync_name, write_whole};
use serde_json::{Value, json};

/// The supported versions of CNI, the oldest first.
pub(crate) const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// The key and the value that mark an entry as the agent's.
const MARK: (&str, &str) = ("writtenBy", "the warren agent, which undoes changes");

/// A file in a runtime's directory of CNI configurations.
#[derive(Clone, PartialEq)]
pub struct PluginList {
    pub path: PathBuf,
    /// Null if the file is not JSON.
    pub(super) content: Value,
}

/// The agent's entry with these keys.
pub(super) fn entry(mut keys: Value) -> Value {
    (keys["type"], keys[MARK.0]) = (json!("warren"), json!(MARK.1));
    keys
}

fn is_own(plugin: &Value) -> bool {
    plugin[MARK.0] == MARK.1
}

/// The files of a directory, in the order in which runtimes read them.
pub fn read_all(dir: &Path) -> Vec<PluginList> {
    let mut paths =
        Vec::from_iter(fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()));
    paths.retain(|path| {
        ["conf", "conflist", "json"].iter().any(|end| path.extension() == Some(end.as_ref()))
            && path.is_file()
    });
    paths.sort();
    let parse = |path: &Path| serde_json::from_str(&gossip::text_file::open(path).ok()?).ok();
    paths.into_iter().map(|path| PluginList { content: parse(&path).unwrap_or_default(), path }).collect()
}

impl PluginList {
    /// A file that is not a list has one plugin.
    pub(super) fn plugins(&self) -> &[Value] {
        self.content["plugins"].as_array().map_or(std::slice::from_ref(&self.content), Vec::as_slice)
    }

    pub(super) fn has_own_entry(&self) -> bool {
        self.plugins().iter().any(is_own)
    }

    /// Whether it has an entry for warren that the agent did not write.
    pub fn has_operators_entry(&self) -> bool {
        self.plugins().iter().any(|plugin| plugin["type"] == "warren" && !is_own(plugin))
    }

    /// Adds, replaces or removes the agent's entry. A list without plugins is removed. Returns whether the file has changed.
    pub fn set_own_entry(&self, entry: Option<Value>) -> io::Result<bool> {
        // Other programs append themselves too, so the entry need not stay last.
        if self.plugins().iter().filter(|plugin| is_own(plugin)).eq(&entry) {
            return Ok(false);
        }
        let plugins =
            Vec::from_iter(self.plugins().iter().filter(|plugin| !is_own(plugin)).cloned().chain(entry));
        let written = if plugins.is_empty() {
            gone(fs::remove_file(&self.path)).and_then(|()| sync_name(&self.path))
        } else {
            self.write(plugins)
        };
        written
            .map(|()| true)
            .map_err(|error| io::Error::other(format!("cannot write {}: {error}", self.path.display())))
    }

    fn write(&self, plugins: Vec<Value>) -> io::Result<()> {
        let (mut content, path) =
            (self.content.clone(), fs::canonicalize(&self.path).unwrap_or_else(|_| self.path.clone()));
        content["plugins"] = plugins.into();
        let mode = fs::metadata(&path).map_or(0o644, |found| found.permissions().mode() & 0o777);
        path.parent().map_or(Ok(()), |dir| create_directories(dir, 0o755))?;
        write_whole(&path, format!("{content:#}\n").as_bytes(), mode, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_own_entry_changes() {
        let dir = tempfile::tempdir().unwrap();
        let theirs = json!({ "name": "k8s", "extra": [1], "plugins": [{ "type": "calico", "mtu": 1440 }] });
        write_whole(&dir.path().join("real"), theirs.to_string().as_bytes(), 0o600, false).unwrap();
        std::os::unix::fs::symlink("real", dir.path().join("10-a.conflist")).unwrap();
        fs::write(dir.path().join("20-b.conflist"), "{ half").unwrap();
        let set = |at: usize, entry| read_all(dir.path())[at].set_own_entry(entry).unwrap();
        assert_eq!([1, 1, 2].map(|n| set(0, Some(entry(json!({ "n": n }))))), [true, false, true]);
        assert_eq!(read_all(dir.path())[0].plugins().len(), 2);
        assert!(set(0, None) && !set(0, None) && !set(1, None));
        let list = &read_all(dir.path())[0];
        assert!(list.content == theirs && list.path.is_symlink());
        assert_eq!(fs::metadata(&list.path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}
