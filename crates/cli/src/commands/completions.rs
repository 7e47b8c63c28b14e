//! `quorate completions`

use clap::Command;
use clap_complete::Shell;

use crate::failure::Failure;
use crate::output;

/// Generate shell completions
///
/// Example for bash: `quorate completions bash >
/// ~/.local/share/bash-completion/completions/quorate`.
#[derive(clap::Args)]
pub(crate) struct CompletionsArgs {
    /// Target shell
    shell: Shell,
}

impl CompletionsArgs {
    pub(crate) fn run(self, mut command: Command) -> Result<(), Failure> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut command, "quorate", &mut script);
        output::bytes(&script)
    }
}
