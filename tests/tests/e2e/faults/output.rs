//! Output that cannot be written.

use std::fs::File;
use std::process::Stdio;

use tests::{Host, Lab, Outcome, process};

use crate::tables::shop::region;

fn run_into(host: &Host, line: &str, stdout: impl Into<Stdio>) -> Outcome {
    let mut command = host.netns().command("timeout");
    command.arg("60").arg(process::warren()).args(line.split(' '));
    command.env("WARREN_SOCKET", host.socket()).stdout(stdout);
    Outcome::of(line.to_owned(), &command.output().unwrap())
}

#[test]
fn a_failed_write_is_an_error_and_a_closed_pipe_is_quiet() {
    let lab = Lab::new("output");
    let [a] = &region(&lab, ["a"], "");
    a.shell("warren allow --network shop web db:5432").ok();

    for line in [
        "rules",
        "status -o json",
        "hosts -o name",
        "metrics",
        "openapi",
        "completions bash",
        "man",
        "--help",
        "--version",
        "events --follow",
        "map --follow",
        "top",
    ] {
        let full_disk = File::options().write(true).open("/dev/full").unwrap();
        run_into(a, line, full_disk).refused(1, &["cannot write to standard output", "No space left"]);

        let (reader, pipe) = std::io::pipe().unwrap();
        drop(reader);
        let unread = run_into(a, line, pipe);
        assert!(unread.ok().stderr.lines().all(|line| line.starts_with("note")), "{unread:?}");
    }
}
