//! A control group for one machine. In a shared one, each machine's systemd would remove the groups of the others'
//! services, which then fail to start.

use std::fs;
use std::path::{Path, PathBuf};

use crate::wait::{clock, patience, pause, seconds};

/// Where systemd tracks processes, and how `/proc/self/cgroup` names each hierarchy.
const HIERARCHIES: [(&str, &str); 3] = [
    ("/sys/fs/cgroup/systemd", ":name=systemd:/"),
    ("/sys/fs/cgroup/unified", "0::/"),
    ("/sys/fs/cgroup", "0::/"),
];

/// A group below this process's own. Removed on drop.
#[derive(Default)]
pub(crate) struct Cgroup(Vec<PathBuf>);

impl Cgroup {
    /// Nomad and containerd give their groups fixed names, so their machines need `all` hierarchies of version 1.
    pub(crate) fn create(name: &str, all: bool) -> Cgroup {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let controllers =
            own.lines().filter_map(|line| line.split(':').nth(1)).filter(|of| all && !of.is_empty());
        let controllers = controllers.map(|of| (format!("/sys/fs/cgroup/{of}"), format!(":{of}:/")));
        let hierarchies =
            HIERARCHIES.iter().map(|(root, key)| (root.to_string(), key.to_string())).chain(controllers);
        let mounted = hierarchies.filter(|(root, _)| Path::new(root).join("cgroup.procs").exists());
        let dirs = mounted.filter_map(|(root, key)| {
            let (_, below) = own.lines().find_map(|line| line.split_once(&key))?;
            let dir = Path::new(&root).join(below).join(name);
            fs::create_dir(&dir).unwrap_or_else(|e| panic!("{}: {e}", dir.display()));
            for file in ["cpuset.cpus", "cpuset.mems"].into_iter().filter(|_| key == ":cpuset:/") {
                fs::read(dir.with_file_name(file))
                    .and_then(|all| fs::write(dir.join(file), all))
                    .expect("a cpuset is writable");
            }
            Some(dir)
        });
        Cgroup(dirs.collect())
    }

    /// A shell script that enters the group and runs its arguments.
    pub(crate) fn script(&self) -> String {
        let moves: String =
            self.0.iter().map(|dir| format!("echo $$ >'{}/cgroup.procs'; ", dir.display())).collect();
        moves + "exec \"$@\""
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // The machine's processes take a moment to end.
        let deadline = clock() + patience(seconds(5));
        while !self.0.iter().all(|dir| remove(dir)) && clock() < deadline {
            pause(seconds(1) / 50);
        }
    }
}

/// Returns whether the group is gone.
fn remove(dir: &Path) -> bool {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten().filter(|entry| entry.path().is_dir()) {
        remove(&entry.path());
    }
    fs::remove_dir(dir).is_ok() || !dir.exists()
}
