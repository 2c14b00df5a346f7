//! Checks the links between documents, the site's table of contents, the changelog, and the test names that documents cite.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

/// Pages outside `docs/` that the site also includes; see `.ci/site`.
const ROOT_PAGES: [&str; 3] = ["ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md"];

/// Pages, and directories of pages, that describe the tests beside them, and are not on the site.
const TEST_PAGES: [&str; 4] =
    ["simulation/README.md", "tests/README.md", "tests/bench", "tests/releases/README.md"];

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The text of every document without its code blocks, keyed by repository path.
fn documents() -> BTreeMap<PathBuf, String> {
    let mut found = BTreeMap::new();
    let mut left: Vec<PathBuf> =
        ROOT_PAGES.iter().chain(&["README.md", "SECURITY.md", "docs"]).map(PathBuf::from).collect();
    left.extend(TEST_PAGES.map(PathBuf::from));
    while let Some(path) = left.pop() {
        let full = root().join(&path);
        if full.is_dir() {
            let entries = fs::read_dir(&full).expect("a directory of documents").flatten();
            left.extend(entries.map(|entry| path.join(entry.file_name())));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            let text = fs::read_to_string(&full).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            found.insert(path, without_code_blocks(&text));
        }
    }
    found
}

fn without_code_blocks(text: &str) -> String {
    let mut inside = false;
    let prose = text.lines().filter(|line| {
        let fence = line.trim_start().starts_with("```");
        inside ^= fence;
        !inside && !fence
    });
    prose.collect::<Vec<_>>().join("\n")
}

/// Targets of links to other documents.
fn links(text: &str) -> impl Iterator<Item = &str> {
    let targets = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
    targets.filter(|target| !target.contains("://"))
}

/// The anchors of a page's headings, as GitHub and mdBook name them.
fn anchors(text: &str) -> BTreeSet<String> {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let kept = heading.trim_start_matches('#').trim().chars();
        let kept = kept.filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    headings.map(anchor).collect()
}

/// Resolves a link on `page` to a path relative to the repository root.
fn resolve(page: &Path, target: &str) -> PathBuf {
    let mut resolved = page.parent().map(Path::to_owned).unwrap_or_default();
    for part in Path::new(target).components() {
        match part {
            Component::ParentDir => drop(resolved.pop()),
            part => resolved.push(part),
        }
    }
    resolved
}

#[test]
fn links_lead_to_pages_and_headings_that_exist() {
    let documents = documents();
    let mut dead = Vec::new();
    for (page, text) in &documents {
        for link in links(text) {
            let (target, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if target.is_empty() { page.clone() } else { resolve(page, target) };
            let is_on_site =
                target.starts_with("docs") || ROOT_PAGES.iter().any(|root| target == Path::new(root));
            let exists = match documents.get(&target) {
                Some(text) => anchor.is_empty() || anchors(text).contains(anchor),
                None => root().join(&target).is_file(),
            };
            if !exists || (page.starts_with("docs") && !is_on_site) {
                dead.push(format!("{}: {link}", page.display()));
            }
        }
    }
    assert!(dead.is_empty(), "dead links:\n{}", dead.join("\n"));
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let documents = documents();
    let summary = Path::new("docs/SUMMARY.md");
    let listed: BTreeSet<&str> = links(&documents[summary]).collect();
    let pages = documents.keys().filter_map(|page| page.strip_prefix("docs").ok()?.to_str());
    let missing: Vec<&str> = pages.filter(|page| *page != "SUMMARY.md" && !listed.contains(page)).collect();
    assert!(missing.is_empty(), "docs/SUMMARY.md does not list {}", missing.join(", "));
}

/// How a release's section must go on after its date: with a link that says whether the release has exceptions.
fn link_to_exceptions(compatibility: &str, version: &str) -> String {
    let heading = format!("### Exceptions in {version}\n\n");
    let exceptions = compatibility.split(&heading).nth(1);
    let exceptions = exceptions.unwrap_or_else(|| panic!("compatibility.md lacks the heading {heading}"));

    let target = format!("docs/design/compatibility.md#exceptions-in-{}", version.replace('.', ""));
    if exceptions.starts_with("None") {
        format!("It has [no exceptions to compatibility]({target}).")
    } else {
        format!("**Check your scripts against its [exceptions to compatibility]({target}).**")
    }
}

#[test]
fn every_release_in_the_changelog_opens_with_its_date_and_its_exceptions() {
    let documents = documents();
    let compatibility = &documents[Path::new("docs/design/compatibility.md")];
    let sections = Vec::from_iter(documents[Path::new("CHANGELOG.md")].split("\n## ").skip(1));
    assert!(!sections.is_empty(), "the changelog has no releases");

    for section in sections {
        let version = section.split_whitespace().next().expect("a version in the heading");
        let opening = section.lines().nth(2).unwrap_or_default();

        let link = link_to_exceptions(compatibility, version);
        let date = opening.strip_suffix(&link);
        let date = date.unwrap_or_else(|| panic!("the first line of {version} must end with: {link}"));

        let is_dated = date.replace(|c: char| c.is_ascii_digit(), "0") == "Released on 0000-00-00. ";
        let is_upcoming = version == env!("CARGO_PKG_VERSION") && date == "Not released yet. ";
        assert!(is_dated || is_upcoming, "{version} must open with \"Released on YYYY-MM-DD.\"");
    }
}

/// The names of all tests below a directory, except for ignored ones.
fn test_names(dir: &Path) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in fs::read_dir(dir).expect("a directory of sources").flatten().map(|entry| entry.path()) {
        if path.is_dir() && !path.ends_with("target") && !path.ends_with(".git") {
            names.extend(test_names(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path).expect("a source file");
            let file = syn::parse_file(&text).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
            names.extend(file.items.iter().flat_map(tests_in));
        }
    }
    names
}

fn tests_in(item: &syn::Item) -> Vec<String> {
    let has = |function: &syn::ItemFn, name: &str| {
        function.attrs.iter().filter_map(|attr| attr.path().segments.last()).any(|last| last.ident == name)
    };
    match item {
        syn::Item::Fn(function) if has(function, "test") && !has(function, "ignore") => {
            vec![function.sig.ident.to_string()]
        }
        syn::Item::Mod(syn::ItemMod { content: Some((_, items)), .. }) => {
            items.iter().flat_map(tests_in).collect()
        }
        _ => Vec::new(),
    }
}

#[test]
fn every_statement_about_an_attacker_names_a_test_that_exists() {
    let (documents, tests) = (documents(), test_names(&root()));
    let mut sections = documents[Path::new("docs/security.md")].split("\n## ");
    let attackers =
        sections.find(|section| section.starts_with("Attackers")).expect("a section about attackers");
    let is_header = |line: &str| line.ends_with("| test |") || line.starts_with("|-");
    let rows: Vec<&str> =
        attackers.lines().filter(|line| line.starts_with('|') && !is_header(line)).collect();
    assert!(!rows.is_empty(), "the section has no tables");
    let is_backed = |row: &str| {
        let cell = row.trim_end_matches([' ', '|']).rsplit('|').next().unwrap_or_default();
        cell.split(',').all(|name| tests.contains(name.trim_matches([' ', '`'])))
    };
    let unbacked: Vec<&str> = rows.into_iter().filter(|row| !is_backed(row)).collect();
    assert!(unbacked.is_empty(), "the last cell must name tests that exist:\n{}", unbacked.join("\n"));
}

#[test]
fn every_option_in_the_table_of_setups_has_a_test() {
    let read =
        |file| fs::read_to_string(root().join("tests/tests/e2e/region").join(file)).expect("a source file");
    let tests = ["setups.rs", "remote_joins.rs", "tcp.rs"].map(read).concat();
    let page = &documents()[Path::new("docs/guides/anywhere.md")];
    let section = page.split("\n## ").next().expect("the start of the page");
    let options: Vec<&str> = section.split([' ', '`']).filter(|word| word.starts_with("--")).collect();
    assert!(!options.is_empty(), "the section names no options");
    for option in options {
        assert!(tests.contains(option), "no test of a set-up uses {option}");
    }
}
