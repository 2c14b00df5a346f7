//! The pages of `docs/reference`, generated from the code that they describe.

use std::fs;
use std::path::Path;

use node_api as api;
use node_state::config;
use node_state::metrics;

use crate::cli;

const NOTE: &str = "<!-- `make reference` writes this page from the code. -->\n\n";

/// Fails when a page differs from the code; writes the pages when `WARREN_WRITE_REFERENCE` is set.
#[test]
fn reference_pages_are_current() {
    let write = std::env::var_os("WARREN_WRITE_REFERENCE").is_some();
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference");
    let pages = [
        ("cli.md", NOTE.to_owned() + &cli::reference::page()),
        ("config.md", NOTE.to_owned() + &config::reference::page()),
        ("metrics.md", NOTE.to_owned() + &metrics::reference::page()),
        ("api.md", NOTE.to_owned() + &api::reference::page()),
        ("openapi.json", api::reference::openapi() + "\n"),
    ];
    let mut outdated = Vec::new();
    for (name, text) in pages {
        let path = dir.join(name);
        if write {
            fs::write(&path, text).unwrap();
        } else if fs::read_to_string(&path).unwrap_or_default() != text {
            outdated.push(format!("docs/reference/{name}"));
        }
    }
    assert!(outdated.is_empty(), "out of date: {}; run `make reference`", outdated.join(" and "));
}
