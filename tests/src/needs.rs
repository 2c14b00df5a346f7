//! The programs that tests need, as listed in `tests/programs`.
//!
//! `.ci/schedule` recognises the message of a missing program, and lists the test as skipped. The tests of the other crates
//! include this file.

/// Ends the test unless all of these programs are in `PATH`.
#[track_caller]
pub fn need(programs: &[&str]) {
    for program in programs {
        if is_in_path(program) {
            continue;
        }

        let packages = packages(program).unwrap_or_else(|| panic!("{program} has no line in tests/programs"));
        panic!("this test lacks the program {program} (on Debian, install {packages})");
    }
}

/// Whether a directory of `PATH` has this program.
pub fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}

/// The Debian packages that provide a program.
pub(crate) fn packages(program: &str) -> Option<String> {
    let line = include_str!("../programs").lines().find(|line| line.split(' ').next() == Some(program))?;
    Some(Vec::from_iter(line.split_whitespace().skip(2)).join(" "))
}
