//! The table `tests/suites` is complete, and `make test-all`, `.ci/run` and `make share` run what it says.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use tempfile::TempDir;

use super::root;

/// Copies the table and its readers. `.ci/steps` only records its commands, and git reports a change in every file.
const COPY: &str = r#"
mkdir -p "$COPY"/{bin,target}
cp --parents Makefile .ci/{run,share,skips,suites} node/dist/check-memory tests/suites "$COPY"
find . \( -name target -o -name .git \) -prune -o -type f -printf '%P\n' >"$COPY/files"
cd "$COPY"

stub() { printf '#!/usr/bin/env bash\n%s\n' "$2" >"$1" && chmod +x "$1"; }
stub .ci/deps ''
stub .ci/base 'echo 0123456789'
stub bin/git '[ "$1" != diff ] || sed "s/^/1\t0\t/" files'
stub .ci/steps '
  [ "$1" != --record ] || shift 2
  printf "%s\n" "$@" | tee -a target/step-times >>ran
  [ -z "$SKIP" ] || echo "a test: a reason" >target/left-out
  for step; do [ "$step" != "$FAIL" ] || exit 1; done'
"#;

/// Runs a script without the variables of the `make` that may have started the tests.
fn bash(directory: &Path, script: &str) -> Output {
    let mut command = Command::new("bash");
    command.env_clear().env("PATH", std::env::var_os("PATH").expect("a PATH"));
    command.current_dir(directory).args(["-euc", script]).output().expect("bash runs")
}

fn lines(directory: &Path, script: &str) -> Vec<String> {
    let output = bash(directory, script);
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("text").lines().map(str::to_owned).collect()
}

fn copy() -> TempDir {
    let copy = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a writable target directory");
    lines(&root(), &format!("COPY='{}'\n{COPY}", copy.path().display()));
    copy
}

/// The commands of one kind of step, without their minutes and paths.
fn steps(kind: &str) -> Vec<String> {
    lines(&root(), &format!(".ci/suites steps {kind} | sed -E 's/^[0-9]+ +//; s/ ; .*//'"))
}

/// The steps that a command runs.
fn steps_run_by(copy: &TempDir, command: &str) -> Vec<String> {
    lines(copy.path(), &format!(": >ran; PATH=$PWD/bin:$PATH; {command} >&2; cat ran"))
}

#[test]
fn the_three_readers_run_the_steps_of_the_table() {
    let copy = copy();
    assert_eq!(steps_run_by(&copy, "make test-all"), steps("all"));

    let mut ci = steps_run_by(&copy, "MINUTES=600 .ci/run");
    assert!(ci.pop().unwrap().starts_with("make share MINUTES="));
    assert_eq!(ci, [steps("first"), steps("ci")].concat());

    let mut shared = steps_run_by(&copy, "make share MINUTES=6000");
    let mut expected = steps("share");
    shared.sort();
    expected.sort();
    assert_eq!(shared, expected);
}

#[test]
fn ci_fails_if_a_step_fails_or_skips_a_test() {
    let copy = copy();
    assert!(bash(copy.path(), ".ci/run").status.success());
    assert!(!bash(copy.path(), "SKIP=1 .ci/run").status.success());

    for kind in ["first", "ci"] {
        fs::write(copy.path().join("failing"), &steps(kind)[0]).unwrap();
        assert!(!bash(copy.path(), "FAIL=$(<failing) .ci/run").status.success(), "{kind}");
    }
}

#[test]
fn a_malformed_table_stops_every_reader() {
    let copy = copy();
    let table = fs::read_to_string(root().join("tests/suites")).unwrap();
    for line in ["ci make unit", "share 4 make unit", "all true && true", "  true", "unit: again"] {
        fs::write(copy.path().join("tests/suites"), format!("{table}{line}\n")).unwrap();
        for reader in ["make test-all", ".ci/run", "make share"] {
            let output = bash(copy.path(), &format!("PATH=$PWD/bin:$PATH; {reader}"));
            assert!(!output.status.success(), "{reader} accepts `{line}`");
        }
    }
    assert!(!copy.path().join("ran").exists());
}

#[test]
fn a_suite_stops_at_its_first_failure() {
    let copy = copy();
    fs::write(copy.path().join("tests/suites"), "one: a suite\n  touch before\n  false\n  touch after\n")
        .unwrap();

    assert!(!bash(copy.path(), "make one").status.success());
    assert!(copy.path().join("before").exists() && !copy.path().join("after").exists());
}

#[test]
fn every_target_in_a_step_exists() {
    for step in ["all", "first", "ci", "share"].into_iter().flat_map(steps) {
        if step.starts_with("make ") {
            lines(&root(), &format!("MAKEFLAGS=n {step}"));
        }
    }
}

#[test]
fn test_all_runs_every_suite_or_the_table_says_why_not() {
    let table = fs::read_to_string(root().join("tests/suites")).unwrap();
    let all = steps("all");
    for name in lines(&root(), ".ci/suites names") {
        let paragraph = table.split("\n\n").find(|text| text.starts_with(&format!("{name}: "))).unwrap();
        let is_run = all.iter().any(|step| step.split(' ').take(2).eq(["make", &name]));
        assert_ne!(is_run, paragraph.contains("\nnot-all "), "{name} needs either `all` or `not-all`");
    }
}

#[test]
fn every_list_of_tests_is_run() {
    // These say how a test runs, and not which ones do.
    let modifiers = ["alone", "needs-wireguard", "not-in-uml", "waiting"];
    let sets = lines(
        &root(),
        r"grep -hv '^#' Makefile tests/suites | grep -oE '\.ci/tests [a-z0-9-]+' | cut -d' ' -f2",
    );

    for list in lines(&root(), "ls tests/lists") {
        assert!(
            sets.contains(&list) || modifiers.contains(&list.as_str()),
            "no suite runs tests/lists/{list}"
        );
    }
}

#[test]
fn every_path_of_a_step_exists() {
    let copy = copy();
    let mut unmatched = Vec::new();
    for paths in lines(&root(), ".ci/suites steps share | sed 's/.* ; //'") {
        for path in alternatives(&paths) {
            if !bash(copy.path(), &format!("grep -qE '{path}' files")).status.success() {
                unmatched.push(path.to_owned());
            }
        }
    }
    assert!(unmatched.is_empty(), "no file matches these paths of tests/suites: {unmatched:?}");
}

/// Splits a regular expression at each `|` outside of parentheses.
fn alternatives(expression: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let mut depth = 0;
    let mut start = 0;
    for (at, character) in expression.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            '|' if depth == 0 => {
                found.push(&expression[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    found.push(&expression[start..]);
    found
}
