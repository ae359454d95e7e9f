//! The list of commands in `pontoon --help`. clap has only one heading for all subcommands.

use clap::Command;

/// Each heading with its subcommands, in the order of `--help` and of the manual.
pub const HEADINGS: &[(&str, &[&str])] = &[
    ("Run", &["up", "init", "serve", "proxy"]),
    ("Security", &["cert", "secret"]),
    ("Data", &["cli", "get", "put", "append", "del", "each"]),
    ("Health", &["status", "doctor", "wait", "ready", "slow", "mismatch"]),
    (
        "Cluster",
        &[
            "config",
            "drain",
            "transfer-leader",
            "remove-server",
            "upgrade",
            "split",
            "pin",
            "unpin",
            "reset-clock",
        ],
    ),
    (
        "Backup",
        &["backup", "archive", "history", "undo", "verify", "restore", "copy", "inspect", "recover", "meet"],
    ),
    ("Migration", &["import", "compare", "export"]),
    ("Other", &["bench", "completions"]),
];

/// Groups the subcommands in the top-level help under headings.
pub fn with_headings(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_string();
    for &(heading, names) in HEADINGS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for &name in names {
            let about = root.find_subcommand(name).and_then(Command::get_about);
            let about = about.expect("each listed command exists, and has a summary");
            template += &format!("  {literal}{name:width$}{literal:#}  {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    root.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::args::Cli;

    fn help() -> String {
        with_headings(Cli::command()).render_help().to_string()
    }

    #[test]
    fn each_visible_command_is_listed_under_exactly_one_heading() {
        let help = help();
        let (list, _) = help.split_once("\nOptions:\n").unwrap();
        for command in Cli::command().get_subcommands() {
            let name = command.get_name();
            let count = list.matches(&format!("\n  {name} ")).count();
            assert_eq!(count, usize::from(!command.is_hide_set()), "correct HEADINGS for {name}");
        }
    }

    /// clap doesn't wrap the text of a template.
    #[test]
    fn each_summary_fits_on_its_line() {
        for line in help().lines() {
            assert!(line.len() <= 100, "{line}");
        }
    }
}
