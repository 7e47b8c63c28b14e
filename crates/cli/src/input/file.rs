//! Opens an input file or standard input, and turns its bytes into text.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, IsTerminal, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;

use flate2::bufread::MultiGzDecoder;
use quorate_protocol::{TextReader, shell_word};

use crate::failure::Failure;
use crate::output;

const BUFFER_BYTES: usize = 64 * 1024;
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// An open input. Its clones share their read position.
#[derive(Clone)]
pub(crate) struct InputFile {
    file: Arc<File>,
    /// The offset at which the input begins. `None` for a pipe, which can be read only once.
    start: Option<u64>,
    /// The size of the text in bytes, if it is known.
    pub(crate) length: Option<u64>,
}

impl InputFile {
    /// Opens a file, or standard input.
    pub(crate) fn open(path: Option<&Path>) -> Result<InputFile, Failure> {
        let name = path
            .unwrap_or(Path::new("standard input"))
            .to_string_lossy();
        let to_failure = |error: io::Error| Failure::io(format!("read {name}"), &error);
        let file = match path {
            Some(path) => File::open(path),
            None => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        };
        let mut file = file.map_err(to_failure)?;
        let metadata = file.metadata().map_err(to_failure)?;
        if metadata.is_dir() {
            return Err(Failure::new(format!(
                "{name} is a directory; use `quorate import --dir {} BUCKET`",
                shell_word(&name)
            )));
        }
        if file.is_terminal() {
            output::remark("reading lines from the terminal; press Ctrl-D to finish");
        }
        let start = metadata.is_file().then(|| file.stream_position());
        Ok(InputFile {
            start: start.transpose().map_err(to_failure)?,
            length: (metadata.is_file() && !name.ends_with(".gz")).then_some(metadata.len()),
            file: Arc::new(file),
        })
    }

    /// Copies a pipe into a temporary file, so that it can be read twice.
    pub(crate) fn into_repeatable(self) -> Result<InputFile, Failure> {
        if self.start.is_some() {
            return Ok(self);
        }
        let to_failure = |error| Failure::io("copy the input to a file in TMPDIR", &error);
        let mut copy = tempfile::tempfile().map_err(to_failure)?;
        io::copy(&mut &*self.file, &mut copy).map_err(to_failure)?;
        Ok(InputFile {
            file: Arc::new(copy),
            start: Some(0),
            length: None,
        })
    }

    /// Returns the text from its beginning, unpacked if it is gzipped.
    pub(super) fn text(mut self) -> io::Result<Box<dyn BufRead>> {
        if let Some(start) = self.start {
            self.file.seek(SeekFrom::Start(start))?;
        }
        let mut magic = Vec::new();
        (&mut self.file).take(2).read_to_end(&mut magic)?;
        let is_gzipped = magic == GZIP_MAGIC;
        let mut bytes = buffered(Cursor::new(magic).chain(self.file));
        if is_gzipped {
            bytes = buffered(MultiGzDecoder::new(bytes));
        }
        Ok(buffered(TextReader::new(bytes)))
    }
}

fn buffered(source: impl Read + 'static) -> Box<dyn BufRead> {
    Box::new(BufReader::with_capacity(BUFFER_BYTES, source))
}
