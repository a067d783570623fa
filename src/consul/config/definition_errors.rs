//! Explains an invalid service or check definition in terms of the file that holds it.
//!
//! The definitions are validated by the code of the HTTP API, whose errors must be those of Consul. They speak of Go's
//! types, and know no file.

use std::path::{Path, PathBuf};

use hasup_base::sys::input::read_text;
use hasup_consul::{AgentDefinitions, ScriptCheckPolicy};
use regex_lite::Regex;

/// Matches Consul's error for a field of the wrong type. The groups are the text before it, the JSON type that was found,
/// the field, and its type in Go.
const TYPE_ERROR_PATTERN: &str = r"^(.*)json: cannot unmarshal (\w+).* into Go struct field \S*\.(\w+) of type (\S+)$";
/// Matches a key in HCL or JSON, and the first character of its value.
const ASSIGNMENT_PATTERN: &str = r#"(\w+)"?\s*[:=]\s*(\S)"#;

/// Rewords `error`, which [`AgentDefinitions::validate`] has returned for the definitions of all `files`, and adds the
/// file and, for a wrong type, the line.
pub(super) fn explain(error: &str, files: &[(PathBuf, AgentDefinitions)], scripts: ScriptCheckPolicy) -> String {
    let culprit = files.iter().find(|(_, definitions)| definitions.validate(scripts).is_err_and(|own| own == error));
    let path = culprit.map(|(path, _)| path.as_path());
    let place = |line: &str| path.map(|path| format!("{}{line}: ", path.display())).unwrap_or_default();

    let pattern = Regex::new(TYPE_ERROR_PATTERN).expect("the pattern is valid");
    let Some(groups) = pattern.captures(error) else { return format!("{}{error}", place("")) };
    let (subject, found, field) = (&groups[1], &groups[2], &groups[3]);
    let (wanted, can_unquote) = match &groups[4] {
        "bool" => ("true or false", true),
        "string" => ("a string", false),
        "[]string" => ("a list of strings", false),
        "map[string]string" => ("a map of strings", false),
        name if name.starts_with("int") || name.starts_with("uint") => ("a whole number", true),
        name if name.starts_with("[]") => ("a list", false),
        _ => ("another type", false),
    };
    let remedy = if can_unquote && found == "string" { "; remove the quotes" } else { "" };

    let matches = path.map(|path| find_assignments(path, field, found)).unwrap_or_default();
    let key = matches.first().map_or(field, |(_, key)| key.as_str());
    let lines: Vec<String> = matches.iter().map(|(line, _)| line.to_string()).collect();
    let line = if lines.is_empty() { String::new() } else { format!(", line {}", lines.join(" or ")) };
    format!("{}{subject}`{key}` is of type {found}, but {wanted} is required{remedy}", place(&line))
}

/// Returns the lines of the file at `path` that give `field` a value of the JSON type `found`, each with the key as it is
/// spelled there. The parsed settings have no positions, so this searches the text.
fn find_assignments(path: &Path, field: &str, found: &str) -> Vec<(usize, String)> {
    // Opening a named pipe again would block.
    let text = if path.is_file() { read_text(path).unwrap_or_default() } else { String::new() };
    let first_characters = match found {
        "string" => "\"",
        "number" => "-0123456789",
        "bool" => "tf",
        "array" => "[",
        _ => "{",
    };
    let pattern = Regex::new(ASSIGNMENT_PATTERN).expect("the pattern is valid");

    let mut matches = Vec::new();
    for (index, line) in text.lines().enumerate() {
        let found_here = pattern.captures_iter(line).find(|groups| {
            groups[1].replace('_', "").eq_ignore_ascii_case(field) && first_characters.contains(&groups[2])
        });
        matches.extend(found_here.map(|groups| (index + 1, groups[1].to_owned())));
    }
    matches
}

#[cfg(test)]
mod tests {
    use super::super::tests::with_file;

    #[test]
    fn quoted_port_is_refused_with_its_file_line_and_remedy() {
        let text = "{\"services\": [{\"name\": \"db\", \"port\": 5432},\n{\"name\": \"web\",\n\"port\": \"80\"}]}";
        let error = with_file(text).unwrap_err();
        let expected = "agent.json, line 3: the service \"web\" cannot be registered: `port` is of type string, but a \
                        whole number is required; remove the quotes. Nothing was started";
        assert!(error.ends_with(expected), "{error}");
    }

    #[test]
    fn other_invalid_definition_is_refused_with_its_file() {
        let error = with_file(r#"{"service": {"id": "web"}}"#).unwrap_err();
        assert!(
            error.contains("agent.json: the service \"web\" cannot be registered: Missing service name"),
            "{error}"
        );
    }
}
