//! Lets days pass for real agents, and gives hosts wrong clocks. A preloaded library shifts what warren reads from the
//! kernel's clocks. libfaketime cannot shift the wall clock and the monotonic clock by different amounts.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::PathBuf;

use crate::cli::Outcome;
use crate::host::Host;
use crate::lab::Lab;
use crate::process::{self, Place};

/// A day in seconds.
pub const DAY: i64 = 86_400;

/// The time of a lab.
pub struct Calendar {
    /// Outside the lab's directory, because `/run` may forbid programs.
    dir: PathBuf,
    passed_s: Cell<i64>,
    /// Each host's `struct shift`.
    shifts: RefCell<BTreeMap<String, File>>,
}

impl Calendar {
    /// Starts at the real time.
    #[track_caller]
    pub fn new(lab: &Lab) -> Calendar {
        process::need(&["cc"]);
        let dir = std::env::temp_dir()
            .join(lab.dir().file_name().expect("a lab has a name"))
            .with_extension("calendar");
        fs::create_dir_all(&dir).expect("the temporary directory is writable");
        fs::write(dir.join("shift.c"), include_str!("calendar/shift.c")).expect("the directory is writable");

        let mut compiler = process::command("cc", Place::Here);
        compiler.current_dir(&dir).args(["-O2", "-shared", "-fPIC", "-o", "shift.so", "shift.c", "-ldl"]);
        Outcome::of("cc".to_owned(), &compiler.output().expect("cc runs")).ok();
        Calendar { dir, passed_s: Cell::new(0), shifts: RefCell::default() }
    }

    /// Makes a host's commands follow this calendar, and its agent from the next start.
    #[track_caller]
    pub fn apply_to(&self, host: &Host) {
        let path = self.dir.join(host.name());
        let shift = File::create(&path).expect("the directory is writable");
        shift
            .write_all_at(&[self.passed_s.get().to_ne_bytes(), [0; 8]].concat(), 0)
            .expect("the file is writable");
        self.shifts.borrow_mut().insert(host.name().to_owned(), shift);

        // Another thread's child could inherit the open script, which then cannot run. So another process writes it.
        let script = path.with_extension("sh");
        let text = format!(
            "#!/bin/sh\nCALENDAR_FILE='{}' LD_PRELOAD='{}/shift.so' exec '{}' \"$@\"\n",
            path.display(),
            self.dir.display(),
            host.binary().display()
        );
        host.run("sh", &["-c", r#"printf %s "$0" >"$1""#, &text, &script.display().to_string()]).ok();
        fs::set_permissions(&script, Permissions::from_mode(0o755)).expect("the script is ours");
        host.install(&script);
    }

    /// Lets these seconds pass at once. To running agents, that looks like a suspension.
    pub fn pass(&self, seconds: i64) {
        self.passed_s.set(self.passed_s.get() + seconds);
        for shift in self.shifts.borrow().values() {
            shift.write_all_at(&self.passed_s.get().to_ne_bytes(), 0).expect("the file is writable");
        }
    }

    /// Sets by how many seconds a host's wall clock is ahead.
    pub fn set_error(&self, host: &Host, seconds: i64) {
        self.shifts.borrow()[host.name()]
            .write_all_at(&seconds.to_ne_bytes(), 8)
            .expect("the file is writable");
    }

    /// How many days have passed.
    pub fn day(&self) -> i64 {
        self.passed_s.get() / DAY
    }

    /// The right time, in seconds since 1970.
    pub fn now_s(&self) -> i64 {
        gossip::unix_s() + self.passed_s.get()
    }
}

impl Drop for Calendar {
    fn drop(&mut self) {
        _ = fs::remove_dir_all(&self.dir);
    }
}
