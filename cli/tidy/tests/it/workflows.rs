//! Checks that the workflows run only the project's own commands, on the system that we test.

use super::tree::{self, File};
use super::{expect_none, expect_one};

/// Ways to call the packaging. `./x` does not run on macOS.
const PACKAGING: [&str; 2] = ["./x package", "python3 -B deploy/package"];

/// The command line of the packaging, which names its parts and options in quotes.
const PARSER: &str = "deploy/package/__main__.py";

/// The container in which `./x` and `.ci/run` get Debian 12.
const DEBIAN: &str = "rust:bookworm";

#[test]
fn workflows_run_only_local_commands() {
    let files = tree::files();
    assert!(tree::find(&files, ".github/workflows/release.yml").is_some());
    expect_none("a step must be one command that also runs without GitHub", &foreign_steps(&files));
}

#[test]
fn the_go_module_needs_no_other_files() {
    expect_none("a release has client/go without the checkout", &outside_reads(&tree::files()));
}

#[test]
fn the_rules_can_fail() {
    let case = |system: &str, step: &str| {
        let text =
            format!("jobs:\n  a:\n    runs-on: b\n    {system}\n    steps:\n      - {step}\n");
        let parser = File::new(PARSER, r#""pack" "--tag""#);
        foreign_steps(&[File::new(".github/workflows/a.yml", &text), parser])
    };
    for (step, what) in [
        ("run: |", "not one"),
        ("run: tar -xf a", "not one"),
        ("run: ./x test && ls", "not one"),
        ("run: ./x package pack ship", "ship"),
        ("run: python3 -B deploy/package --tags=a", "--tags"),
        ("uses: other/upload@v1", "action"),
    ] {
        expect_one(&case(DEBIAN, step), what);
    }
    expect_one(&case("", "run: ./x test"), DEBIAN);
    for step in ["run: ./x package pack --tag \"$TAG\"", "run: .ci/run", "uses: actions/cache@v4"] {
        assert!(case(DEBIAN, step).is_empty(), "{step}");
    }
    let go = File::new("client/go/a_test.go", "os.ReadFile(\"../../proto/README.md\")");
    expect_one(&outside_reads(&[go]), "a_test.go");
}

fn foreign_steps(files: &[File]) -> Vec<String> {
    let parser = &tree::find(files, PARSER).unwrap().text;
    let mut problems = Vec::new();
    for file in files.iter().filter(|file| file.path.starts_with(".github/workflows/")) {
        let mut is_debian = false;
        for (number, line) in (1..).zip(file.text.lines()) {
            let line = line.trim_start_matches([' ', '-']);
            is_debian = line.ends_with(DEBIAN) || is_debian && !line.starts_with("runs-on:");
            let problem = match line.split_once(": ") {
                Some(("run", command)) => fault_of(command, is_debian, parser),
                Some(("uses", action)) if !action.starts_with("actions/") => {
                    Some("an action that does the work cannot run locally".to_owned())
                }
                _ => None,
            };
            problems.extend(problem.map(|problem| format!("{}:{number}: {problem}", file.path)));
        }
    }
    problems
}

fn fault_of(command: &str, is_debian: bool, parser: &str) -> Option<String> {
    let needs_debian = command.starts_with("./x ") || command == ".ci/run";
    let arguments = PACKAGING.iter().find_map(|start| command.strip_prefix(start));
    if !needs_debian && arguments.is_none() || command.contains(['&', '|', ';', '>', '(', '`']) {
        return Some("this is not one call of ./x: move it into a part of ./x package".to_owned());
    }
    if needs_debian && !is_debian {
        return Some(format!("the job must run in the container {DEBIAN}"));
    }
    let words = || arguments.unwrap_or_default().split([' ', '=']).filter(|word| !word.is_empty());
    let parts = words().take_while(|word| !word.starts_with("--"));
    let options = words().filter(|word| word.starts_with("--"));
    let unknown = parts.chain(options).find(|word| !parser.contains(&format!("\"{word}\"")));
    unknown.map(|word| format!("{PARSER} does not know {word}"))
}

fn outside_reads(files: &[File]) -> Vec<String> {
    files
        .iter()
        .filter(|file| file.path.starts_with("client/go/") && file.path.ends_with(".go"))
        .filter(|file| file.text.contains("\"../"))
        .map(|file| format!("{} names a file outside its folder", file.path))
        .collect()
}
