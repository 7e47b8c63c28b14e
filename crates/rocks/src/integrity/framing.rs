//! Walks the record headers of a WAL or MANIFEST file. RocksDB verifies the checksums.
//!
//! Both use LevelDB's log format: 32 KiB blocks of fragments, each with a header of a checksum
//! (4 bytes), a length (2) and a type (1). RocksDB's reader mishandles two kinds of invalid header
//! in every recovery mode. It silently skips the rest of a block after a header of zeros, and it
//! loops forever if a flipped bit yields the type of a recycled log.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

const BLOCK_BYTES: u64 = 32 << 10;
pub(super) const HEADER_BYTES: usize = 7;

// The fragment types that RocksDB writes with this crate's options.
const FULL: u8 = 1;
const FIRST: u8 = 2;
const MIDDLE: u8 = 3;
const LAST: u8 = 4;
const PREDECESSOR_WAL: u8 = 130;
/// A fragment type that RocksDB does not define, and therefore reports as corruption.
const UNDEFINED: u8 = 0x7f;

/// The structure of a log file. An invalid header hides the rest of its block.
#[derive(Debug, Default)]
pub(super) struct Framing {
    /// The offset at which the last complete record before any invalid header ends.
    pub(super) valid_bytes: u64,
    /// For a WAL, the sequence number with which each write batch starts.
    pub(super) sequences: Vec<u64>,
    /// The offset of the first header with an invalid type.
    invalid_header: Option<u64>,
    /// Whether the file has any nonzero byte at or after `invalid_header`.
    pub(super) has_invalid_data: bool,
}

impl Framing {
    pub(super) fn read(path: &Path) -> io::Result<Self> {
        let mut file = File::open(path)?;
        let mut framing = Self::default();
        let mut block = Vec::new();
        let mut block_offset = 0;
        loop {
            block.clear();
            if file.by_ref().take(BLOCK_BYTES).read_to_end(&mut block)? == 0 {
                return Ok(framing);
            }
            framing.read_block(block_offset, &block);
            if let Some(offset) = framing.invalid_header {
                let rest = &block[offset.saturating_sub(block_offset) as usize..];
                framing.has_invalid_data |= rest.iter().any(|&byte| byte != 0);
            }
            block_offset += BLOCK_BYTES;
        }
    }

    fn read_block(&mut self, mut offset: u64, mut block: &[u8]) {
        while let Some((header, body)) = block.split_first_chunk::<HEADER_BYTES>() {
            let [.., length_low, length_high, fragment_type] = *header;
            if !matches!(
                fragment_type,
                FULL | FIRST | MIDDLE | LAST | PREDECESSOR_WAL
            ) {
                self.invalid_header.get_or_insert(offset);
                return;
            }
            let length = usize::from(u16::from_le_bytes([length_low, length_high]));
            // A fragment that overruns its block is a torn tail if this is the last block. In any
            // other block, RocksDB reports it as corruption.
            let Some((payload, rest)) = body.split_at_checked(length) else {
                return;
            };
            if matches!(fragment_type, FULL | FIRST)
                && let Some(sequence) = payload.first_chunk()
            {
                self.sequences.push(u64::from_le_bytes(*sequence));
            }
            offset += (HEADER_BYTES + length) as u64;
            if self.invalid_header.is_none() && !matches!(fragment_type, FIRST | MIDDLE) {
                self.valid_bytes = offset;
            }
            block = rest;
        }
    }

    /// Overwrites the type of the invalid header, if there is one, so that RocksDB stops there.
    pub(super) fn expose_invalid_header(&self, path: &Path) -> io::Result<()> {
        let Some(offset) = self.invalid_header else {
            return Ok(());
        };
        let file = File::options().write(true).open(path)?;
        file.write_all_at(&[UNDEFINED], offset + HEADER_BYTES as u64 - 1)
    }
}
