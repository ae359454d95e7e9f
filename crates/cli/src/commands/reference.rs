//! `pontoon completions` and `pontoon man`: files for packages, generated from the command line's
//! definition.

use std::{fs, io};

use clap::CommandFactory;
use pontoon_cli_support::terminal::{failure::Failure, output};

use crate::args::{Cli, CompletionsArgs, ManArgs};

pub fn completions(args: CompletionsArgs) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "pontoon", &mut script);
    output::write_result(&[&script])
}

pub fn man(args: ManArgs) -> Result<(), Failure> {
    let write = || -> io::Result<()> {
        fs::create_dir_all(&args.directory)?;
        clap_mangen::generate_to(Cli::command(), &args.directory)
    };
    write()
        .map_err(|error| Failure::new(format_args!("cannot write to {}: {error}", args.directory.display())))
}

#[cfg(test)]
mod tests;
