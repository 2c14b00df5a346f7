//! Records the commit that warren is built from, for `warren version`.

use std::process::Command;

fn git(arguments: &[&str]) -> Option<String> {
    let output =
        Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}

fn main() {
    // An unpacked archive may lie inside another project's repository.
    let is_checkout = git(&["ls-files", "--error-unmatch", "build.rs"]).is_some();
    let commit = git(&["rev-parse", "--short=7", "HEAD"]).filter(|_| is_checkout);
    println!("cargo::rustc-env=WARREN_COMMIT={}", commit.as_deref().unwrap_or("unknown commit"));
    // It orders two builds of one version, so that `warren hosts add` does not downgrade.
    let time = commit.and_then(|_| git(&["show", "--no-patch", "--no-show-signature", "--format=%ct"]));
    println!("cargo::rustc-env=WARREN_COMMITTED={}", time.as_deref().unwrap_or("0"));
    // The log of HEAD grows with every commit and checkout.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| std::path::Path::new(log).exists());
    println!("cargo::rerun-if-changed={}", log.as_deref().unwrap_or("build.rs"));
}
