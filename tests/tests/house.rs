//! Project conventions that no linter checks: module dependencies, where I/O is allowed, unique type names, and the
//! size of types, files and folders.

#[path = "house/modules.rs"]
mod modules;
#[path = "house/suites.rs"]
mod suites;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The workspace crates that a crate depends on, excluding dev-dependencies.
fn imports(name: &str) -> Vec<String> {
    let path = root().join(name).join("Cargo.toml");
    let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let dependencies = text.split("[dependencies]").nth(1).unwrap_or("").split("\n[").next().unwrap_or("");
    let ours = ["gossip", "netplumb", "node", "resolver", "simulation", "tests"];
    let named = dependencies.lines().filter_map(|line| line.split(['.', ' ', '=']).next());
    named.filter(|n| ours.contains(n)).map(str::to_owned).collect()
}

/// The Rust files under a directory, as pairs of repository-relative path and contents.
fn files(folder: &Path) -> Vec<(String, String)> {
    let mut found = Vec::new();
    let mut left = vec![folder.to_owned()];
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(&dir).expect("a readable directory").flatten() {
            let path = entry.path();
            if path.is_dir() && !path.ends_with("target") {
                left.push(path);
            } else if path.extension().is_some_and(|e| e == "rs") {
                let text = fs::read_to_string(&path).expect("sources are text");
                let shown = path.strip_prefix(root()).unwrap_or(&path).display().to_string();
                found.push((shown, text));
            }
        }
    }
    found
}

/// The source files of the crates in a top-level directory.
fn source_files(name: &str) -> Vec<(String, String)> {
    files(&root().join(name)).into_iter().filter(|(path, _)| path.contains("/src/")).collect()
}

/// The same without tests and comments.
fn sources(name: &str) -> Vec<(String, String)> {
    let files = source_files(name).into_iter();
    files.map(|(path, text)| (path, production(&text))).collect()
}

/// A file without its tests and comments.
fn production(text: &str) -> String {
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_libraries_import_no_other_crate_of_ours() {
    for name in ["gossip", "resolver", "netplumb"] {
        assert_eq!(imports(name), [""; 0], "{name} has an import that ARCHITECTURE.md forbids");
    }
}

/// Lists the files that may use each I/O API. Any other production file that mentions the API fails the test.
#[test]
fn io_happens_only_in_the_files_that_may_do_it() {
    let rules: &[(&[&str], &[&str], &str)] = &[
        (&["gossip"], &["gossip/src/transport/quic", "gossip/src/replication/replica/codec.rs"], "UdpSocket"),
        (&["gossip", "node"], &["gossip/src/replication/replica"], "chitchat::"),
        (&["node"], &["node/api/src/lib.rs", "node/daemon/src/listeners.rs"], "TcpListener"),
        (
            &["node"],
            &[
                "node/api/src/lib.rs",
                "node/features/src/catalog/docker_api.rs",
                "node/api/src/client/http.rs",
                "node/runtimes/src/docker.rs",
                "node/runtimes/src/orchestrators/kubernetes/containerd.rs",
            ],
            "UnixStream",
        ),
        (
            &["node"],
            &[
                "node/api/src/lib.rs",
                "node/features/src/catalog/docker_api.rs",
                "node/daemon/src/service.rs",
                "node/runtimes/src/docker.rs",
            ],
            "UnixListener",
        ),
        (&["gossip", "resolver", "netplumb"], &[], "UnixStream"),
        // Routes added with aide's `api_route` appear in the OpenAPI description. Docker documents its own plugin
        // protocol.
        (&["node"], &["node/runtimes/src/docker.rs"], ".route("),
        (&["netplumb"], &["netplumb/src/engine"], "AddressFamily::UNIX"),
        (&["gossip", "resolver", "node"], &[], "netlink_"),
        (&["gossip", "resolver", "node"], &[], "wireguard_control::"),
        (
            &["gossip", "resolver", "netplumb", "node"],
            &[
                "node/src/cli/run.rs",
                "node/daemon/src/engine.rs",
                "node/daemon/src/service.rs",
                "node/features/src/forwards/launch.rs",
                "node/src/setup/download.rs",
                "node/src/setup/firewall.rs",
                "node/src/setup/ssh.rs",
                "node/src/setup/init/",
                "node/runtimes/src/docker/connections.rs",
                "node/runtimes/src/orchestrators/kubernetes/kubeconfig.rs",
                "node/runtimes/src/orchestrators/nomad/outside.rs",
                "node/runtimes/src/podman.rs",
            ],
            "Command::new",
        ),
        (&["gossip", "resolver"], &[], "fs::write"),
    ];
    for (crates, allowed, word) in rules {
        for name in *crates {
            for (path, text) in sources(name) {
                let is_test = path.contains("tests") || path.contains("fixture");
                let may = is_test || allowed.iter().any(|prefix| path.starts_with(prefix));
                assert!(may || !text.contains(word), "{path} must not use {word}");
            }
        }
    }
}

#[test]
fn only_the_writers_of_readiness_use_its_flags() {
    let allowed = [
        "node/state/src/host/projection/readiness.rs",
        "node/state/src/host/model/own_members.rs",
        "node/features/src/members/drain.rs",
        "node/features/src/forwards.rs",
        "node/features/src/members/reservations.rs",
        "node/runtimes/src/watch/member.rs",
    ];
    let mut files = sources("node");
    files.retain(|(path, _)| !path.contains("tests") && !allowed.contains(&path.as_str()));

    let found = uses(
        &files,
        &["discovery.unhealthy", "discovery.starting", "discovery.stopping", "discovery.drained"],
    );
    assert!(found.is_empty(), "match on `Readiness` instead: {found:#?}");
}

/// The product's files that have one of these marks in their module documentation, without tests and comments.
fn marked(marks: &[&str]) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for name in ["gossip", "netplumb", "node", "resolver"] {
        for (path, text) in source_files(name) {
            let header: String = text.lines().map_while(|line| line.strip_prefix("//!")).collect();
            if marks.iter().any(|mark| header.contains(mark)) {
                found.push((path, production(&text)));
            }
        }
    }
    assert!(found.len() > 30, "too few files are marked {marks:?}: {}", found.len());
    found
}

/// Describes each use of one of the words.
fn uses(files: &[(String, String)], words: &[&str]) -> Vec<String> {
    let mut found = Vec::new();
    for (path, text) in files {
        let used = words.iter().filter(|word| text.contains(**word));
        found.extend(used.map(|word| format!("{path}: {word}")));
    }
    found
}

#[test]
fn pure_files_do_no_io() {
    let io = ["async fn", ".await;", ".await?", "std::fs", "TcpStream", "UdpSocket", "tokio::spawn", "::now"];
    let found = uses(&marked(&["Pure.", "Pure:", "Pure, except", "No I/O.", "Does no I/O."]), &io);
    assert!(found.is_empty(), "these files are marked as doing no I/O: {found:#?}");
}

#[test]
fn pure_files_get_time_and_randomness_as_arguments() {
    let clocks = [".elapsed()", "now_ms()", "unix_ns", "unix_s(", "WallClock"];
    // The function `allocate` creates its own random number generator.
    let randomness = ["::rng(", "::random", "::generate", "Uuid::new_v4", "allocate(local"];
    let found = uses(&marked(&["Pure.", "Pure:"]), &[clocks, randomness].concat());
    assert!(found.is_empty(), "pass these in, or mark the file \"No I/O.\" instead of \"Pure.\": {found:#?}");
}

/// Parses the libraries and the larger programs. Returns each with the path of its root file.
fn crates() -> impl Iterator<Item = (&'static str, modules::Crate)> {
    let roots = [
        "gossip/src/lib.rs",
        "netplumb/src/lib.rs",
        "resolver/src/lib.rs",
        "node/state/src/lib.rs",
        "node/agent/src/lib.rs",
        "node/features/src/lib.rs",
        "node/api/src/lib.rs",
        "node/runtimes/src/lib.rs",
        "node/daemon/src/lib.rs",
        "node/src/lib.rs",
        "simulation/src/lib.rs",
        "tests/src/lib.rs",
        "tests/src/bin/warren-demo/main.rs",
        "tests/bench/src/main.rs",
        "tests/bench/src/bin/warren-convergence/main.rs",
    ];
    roots.into_iter().map(|file| (file, modules::Crate::read(&root().join(file))))
}

#[test]
fn sibling_modules_have_no_dependency_cycles() {
    let cycles: Vec<_> =
        crates().flat_map(|(name, read)| read.cycles().into_iter().map(move |cycle| (name, cycle))).collect();
    assert!(cycles.is_empty(), "dependency cycles; move shared code into its own module: {cycles:#?}");
}

#[test]
fn type_names_are_unique_within_a_crate() {
    for (name, read) in crates() {
        let repeated = read.repeated_types();
        assert!(repeated.is_empty(), "{name} has several types with the same name: {repeated:#?}");
    }
}

#[test]
fn files_have_at_most_800_lines() {
    for name in ["gossip", "netplumb", "resolver", "node", "simulation", "tests"] {
        for (path, text) in files(&root().join(name)) {
            let lines = text.lines().count();
            assert!(lines <= 800, "{path} has {lines} lines: split it by topic");
        }
    }
}

#[test]
fn a_type_has_its_methods_in_at_most_three_files() {
    for name in ["gossip", "netplumb", "resolver", "node"] {
        let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for (path, text) in source_files(name) {
            for item in syn::parse_file(&text).expect("sources are Rust").items {
                if let syn::Item::Impl(block @ syn::ItemImpl { trait_: None, .. }) = &item
                    && let syn::Type::Path(of) = &*block.self_ty
                    && let Some(last) = of.path.segments.last()
                {
                    found.entry(last.ident.to_string()).or_default().insert(path.clone());
                }
            }
        }
        assert!(found.len() > 10, "too few types in {name}: {found:?}");
        found.retain(|_, files| files.len() > 3);
        assert!(found.is_empty(), "give a part of these types a type of its own: {found:#?}");
    }
}

/// `cli` is exempt, because it has one file per command.
#[test]
fn a_folder_has_at_most_24_modules() {
    let mut modules: BTreeMap<PathBuf, usize> = BTreeMap::new();
    for name in ["gossip", "netplumb", "resolver", "node"] {
        for (path, _) in source_files(name) {
            let is_module = !path.ends_with("/lib.rs") && !path.ends_with("/main.rs");
            *modules.entry(Path::new(&path).with_file_name("")).or_default() += usize::from(is_module);
        }
    }
    modules.retain(|folder, count| *count > 24 && !folder.ends_with("cli"));
    assert!(modules.is_empty(), "group these by concept: {modules:#?}");
}

#[test]
fn the_troubleshooting_page_lists_the_code_of_each_finding() {
    let mut reported = BTreeSet::new();
    for (_, text) in sources("node") {
        for severity in ["problem", "warning"] {
            let call = format!("Finding::{severity}(");
            let codes = text
                .split(&call)
                .skip(1)
                .filter_map(|rest| rest.trim_start().strip_prefix('"')?.split('"').next());
            reported.extend(codes.map(|code| format!("`{code}` | {severity}")));
        }
    }
    let page = fs::read_to_string(root().join("docs/reference/findings.md")).unwrap();
    let rows = page.lines().filter(|line| line.contains("| problem |") || line.contains("| warning |"));
    let listed: BTreeSet<_> = rows.map(|row| row[2..].rsplit_once(" | ").unwrap().0.to_owned()).collect();
    let different: Vec<_> = reported.symmetric_difference(&listed).collect();
    assert!(
        reported.len() > 50 && different.is_empty(),
        "only in the code or only on the page: {different:?}"
    );
}

/// The code of the end-to-end tests and of the agent's unit tests, without comments.
fn test_code() -> String {
    let mut code = String::new();
    for (path, text) in [files(&root().join("tests/tests/e2e")), source_files("node")].concat() {
        if path.starts_with("tests/") || path.ends_with("tests.rs") {
            code.push_str(&production(&text));
        } else if let Some((_, tests)) = text.split_once("#[cfg(test)]\nmod tests {") {
            code.push_str(&production(tests));
        }
    }
    code
}

/// Test code without the statements that say that something is absent.
fn without_denials(code: &str) -> String {
    let denials = ["no_finding", "assert!(!", "want(!", "assert_ne!", "!=", "is_none()", ".all("];
    let code: String = code.split_whitespace().collect();
    code.split(';').filter(|statement| !denials.iter().any(|denial| statement.contains(denial))).collect()
}

#[test]
fn a_finding_that_must_be_absent_does_not_count_as_tested() {
    let code =
        "for code in [A] { wait_for_no_finding(code); assert!(\n!text.contains(B)); wait_for_finding(C);";
    assert_eq!(without_denials(code), "wait_for_finding(C)");
}

#[test]
fn the_code_of_each_finding_occurs_in_a_test() {
    let page = fs::read_to_string(root().join("docs/reference/findings.md")).unwrap();
    let rows = page.lines().filter(|line| line.contains("| problem |") || line.contains("| warning |"));
    let mut codes = Vec::from_iter(rows.filter_map(|row| row.split('`').nth(1)));
    assert!(codes.len() > 50, "{codes:?}");

    // `warren status` prints a code in brackets.
    let tests = without_denials(&test_code());
    codes.retain(|code| !tests.contains(&format!("\"{code}\"")) && !tests.contains(&format!("[{code}]")));
    assert!(codes.is_empty(), "no test looks for these findings: {codes:?}");
}
