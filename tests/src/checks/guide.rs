//! Extracts files and commands from the documentation, so that tests can use them verbatim.

/// The code block of `page` that starts with the comment `# <file>`.
#[track_caller]
pub fn file<'a>(page: &'a str, file: &str) -> &'a str {
    let title = format!("# {file}\n");
    let contents = blocks(page).find(|text| text.starts_with(&title));
    contents.unwrap_or_else(|| panic!("the guide shows no {file}"))
}

/// The contents of the code blocks.
fn blocks(page: &str) -> impl Iterator<Item = &str> {
    let blocks = page.split("\n```").skip(1).step_by(2);
    blocks.filter_map(|block| block.split_once('\n').map(|(_language, text)| text))
}

/// A command that a reader types.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// The host in the prompt, such as `host-a` in `host-a# warren up`.
    pub host: String,
    /// The command; it may have several lines.
    pub command: String,
    /// The output that the document shows below the command.
    pub output: Vec<String>,
}

/// All commands of `page` that follow a prompt.
pub fn steps(page: &str) -> Vec<Step> {
    blocks(page).flat_map(steps_of_block).collect()
}

fn steps_of_block(block: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines() {
        let prompt = line
            .split_once("# ")
            .filter(|(host, _)| (host.starts_with("host-") || *host == "laptop") && !host.contains(' '));
        match (prompt, steps.last_mut()) {
            (Some((host, command)), _) => {
                steps.push(Step { host: host.to_owned(), command: command.to_owned(), output: Vec::new() });
            }
            (None, Some(step)) if step.output.is_empty() && step.command.ends_with('\\') => {
                step.command.push('\n');
                step.command.push_str(line);
            }
            (None, Some(step)) if !line.is_empty() => step.output.push(line.to_owned()),
            _ => {}
        }
    }
    steps
}

#[test]
fn steps_are_commands_with_their_output() {
    let page = "# T\n```text\nhost-a# one \\\n  two\nsaid\n\n  more\nhost-b# three\n```\n```sh\nfour\n```\n";
    let step = |host: &str, command: &str, output: &[&str]| Step {
        host: host.to_owned(),
        command: command.to_owned(),
        output: output.iter().map(|line| (*line).to_owned()).collect(),
    };
    assert_eq!(
        steps(page),
        [step("host-a", "one \\\n  two", &["said", "  more"]), step("host-b", "three", &[])]
    );
}
