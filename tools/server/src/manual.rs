//! Generates manual pages and shell completions from a command-line definition, for the programs in
//! this workspace.

use std::io::{self, Write as _};
use std::path::PathBuf;

/// The subcommands of `generate`.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Generate {
    /// Print the completions for a shell.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual pages.
    Man {
        /// Directory for the pages.
        dir: PathBuf,
    },
}

impl Generate {
    /// Generates the output for the command line `C`.
    ///
    /// # Errors
    /// Fails if the output cannot be written.
    pub fn run<C: clap::CommandFactory>(&self) -> io::Result<()> {
        let mut command = C::command();
        match self {
            Self::Completions { shell } => {
                let (name, mut script) = (command.get_name().to_owned(), Vec::new());
                clap_complete::generate(*shell, &mut command, name, &mut script);
                io::stdout().write_all(&script)
            }
            Self::Man { dir } if dir.as_os_str() == "-" => {
                Err(io::Error::other("the manual has several pages, so it needs a directory"))
            }
            Self::Man { dir } => std::fs::create_dir_all(dir)
                .and_then(|()| clap_mangen::generate_to(command, dir))
                .map_err(|error| {
                    io::Error::new(error.kind(), format!("{}: {error}", dir.display()))
                }),
        }
    }
}
