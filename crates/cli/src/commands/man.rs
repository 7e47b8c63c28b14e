//! `quorate man`

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use clap_mangen::Man as Page;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{self, Format};

/// Generate man pages
///
/// To read one: `quorate man | man -l -`. To install all: `quorate man --dir
/// /usr/local/share/man/man1`.
#[derive(clap::Args)]
pub(crate) struct ManArgs {
    /// Write one page per command to this directory, creating it if necessary
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

impl ManArgs {
    pub(crate) fn run(self, format: Format, mut command: Command) -> Result<(), Failure> {
        // Sets the full name of every subcommand, and copies the global options to all of them.
        command.build();
        let Some(dir) = self.dir else {
            return output::bytes(&render_page(command)?);
        };
        fs::create_dir_all(&dir)
            .map_err(|error| Failure::io(format_args!("create {}", dir.display()), &error))?;
        let mut written = Vec::new();
        write_pages(&dir, command, "quorate", &mut written)?;
        match format {
            Format::Json => output::json(&json!({ "pages": written })),
            Format::Table => {
                output::remark(&format!(
                    "Wrote {} pages to {}",
                    written.len(),
                    dir.display()
                ));
                Ok(())
            }
        }
    }
}

/// Recursively writes the pages of a command and its subcommands, such as
/// `quorate-bucket-create.1`.
fn write_pages(
    dir: &Path,
    command: Command,
    name: &str,
    written: &mut Vec<PathBuf>,
) -> Result<(), Failure> {
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        if sub.get_name() != "help" {
            write_pages(
                dir,
                sub.clone(),
                &format!("{name}-{}", sub.get_name()),
                written,
            )?;
        }
    }
    let path = dir.join(format!("{name}.1"));
    let page = render_page(command.display_name(name.to_owned()))?;
    fs::write(&path, page)
        .map_err(|error| Failure::io(format_args!("write {}", path.display()), &error))?;
    written.push(path);
    Ok(())
}

fn render_page(command: Command) -> Result<Vec<u8>, Failure> {
    let mut page = Vec::new();
    Page::new(command)
        .render(&mut page)
        .map_err(|error| Failure::io("write the man page", &error))?;
    Ok(page)
}
