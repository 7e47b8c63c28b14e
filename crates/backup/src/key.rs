//! The key that encrypts backups.

use quorate_protocol::read_text;
use std::fs::OpenOptions;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use rand::Rng as _;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

use crate::error::Error;

/// The first word in a key file.
const HEADER: &str = "quorate-backup-key-1";

/// The number of random bytes that make the encryption of each file unique.
pub(crate) const SALT_BYTES: usize = 16;
pub(crate) type Salt = [u8; SALT_BYTES];

/// The master key that encrypts all backups in a repository.
///
/// Each file is encrypted with AES-256-GCM under its own key, which is derived from the master key,
/// the file's path and a random salt. A file that was moved, swapped or modified therefore fails to
/// decrypt.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

impl std::fmt::Debug for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Key({})", self.id())
    }
}

impl Key {
    /// A fixed key, so that fuzz inputs are reproducible.
    #[cfg(feature = "fuzzing")]
    pub(crate) const FUZZING: Key = Key([7; 32]);

    /// Generates a random key.
    #[must_use]
    pub fn generate() -> Key {
        let mut bytes = [0; 32];
        rand::rng().fill_bytes(&mut bytes);
        Key(bytes)
    }

    /// Reads a key file.
    ///
    /// # Errors
    /// [`Error::KeyFile`].
    pub fn load(path: &Path) -> Result<Key, Error> {
        let failed = |reason: String| Error::KeyFile {
            doing: "read",
            path: path.to_owned(),
            reason,
        };
        let text = read_text(path).map_err(|error| match error.kind() {
            ErrorKind::PermissionDenied => failed(format!(
                "{error}; check the file ownership (chown to the service user)"
            )),
            _ => failed(error.to_string()),
        })?;
        let hex = text.trim().strip_prefix(HEADER).map(str::trim);
        let key = hex
            .and_then(|hex| blake3::Hash::from_hex(hex).ok())
            .ok_or_else(|| failed("invalid or unsupported key file format".to_owned()))?;
        Ok(Key(*key.as_bytes()))
    }

    /// Writes the key to a new file that only its owner can read.
    ///
    /// # Errors
    /// [`Error::KeyFile`] if the file already exists or cannot be written.
    pub fn save(&self, path: &Path) -> Result<(), Error> {
        let mut options = OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(0o600).open(path);
        let hex = blake3::Hash::from_bytes(self.0).to_hex();
        let written = opened.and_then(|mut file| {
            file.write_all(format!("{HEADER} {hex}\n").as_bytes())?;
            file.sync_all()
        });
        written.map_err(|error| Error::KeyFile {
            doing: "write",
            path: path.to_owned(),
            reason: error.to_string(),
        })
    }

    /// Returns a short fingerprint that identifies the key without revealing it.
    #[must_use]
    pub fn id(&self) -> String {
        let id = blake3::derive_key("quorate backup: the id of a key", &self.0);
        blake3::Hash::from_bytes(id).to_hex()[..16].to_owned()
    }

    /// Derives the cipher for one file.
    pub(crate) fn cipher(&self, path: &str, salt: &Salt) -> Cipher {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        hasher.update(salt);
        hasher.update(path.as_bytes());
        let key = UnboundKey::new(&AES_256_GCM, hasher.finalize().as_bytes());
        Cipher(LessSafeKey::new(key.expect("the key has 32 bytes")))
    }
}

pub(crate) fn new_salt() -> Salt {
    // A generator in the process would repeat its salts in the clones of a virtual machine.
    let random = ring::rand::generate(&ring::rand::SystemRandom::new());
    random.expect("the system has random numbers").expose()
}

/// Compresses and encrypts the blocks of one file.
pub(crate) struct Cipher(LessSafeKey);

/// The zstd compression level. It is fast enough to keep up with the network, and higher levels
/// save little space.
const COMPRESSION_LEVEL: i32 = 1;

/// The maximum decompressed size of a block. The writer never produces a larger block.
const BLOCK_BYTES_MAX: usize = 1 << 30;

/// The minimum padded size of a compressed block, so that small blocks do not leak their size.
const PADDED_BYTES_MIN: usize = 512;

/// Returns the padded size of a block. There are few possible sizes, at most 12 % apart. Padding
/// defends against a compression oracle: the storage provider could otherwise see how well a secret
/// compresses together with a guess that a client stored next to it.
///
/// Source: Padmé, in K. Nikitin et al., "Reducing Metadata Leakage from Encrypted Files and
/// Communication with PURBs", 2019.
fn padded_size(bytes: usize) -> usize {
    let bytes = bytes.max(PADDED_BYTES_MIN);
    let exponent = bytes.ilog2();
    let digits = exponent.ilog2() + 1;
    bytes.next_multiple_of(1 << (exponent - digits))
}

impl Cipher {
    /// Returns a block's nonce. Block numbers are unique within a file and each file has its own
    /// key, so no nonce is reused with the same key.
    fn nonce(number: u64) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&number.to_le_bytes());
        Nonce::assume_unique_for_key(nonce)
    }

    /// Compresses, pads and encrypts block `number`. The last four bytes before encryption are the
    /// size without the padding.
    pub(crate) fn seal(&self, number: u64, plain: &[u8]) -> Vec<u8> {
        let packed = zstd::bulk::compress(plain, COMPRESSION_LEVEL);
        let mut block = packed.expect("compression in memory does not fail");
        let size = u32::try_from(block.len()).expect("the writer limits blocks");
        block.resize(padded_size(block.len() + size_of::<u32>()), 0);
        let end = block.len() - size_of::<u32>();
        block[end..].copy_from_slice(&size.to_le_bytes());
        let sealed =
            self.0
                .seal_in_place_append_tag(Cipher::nonce(number), Aad::empty(), &mut block);
        sealed.expect("the block is not too long");
        block
    }

    /// Decrypts and decompresses block `number`. `None` if it is damaged.
    pub(crate) fn open(&self, number: u64, sealed: &[u8]) -> Option<Vec<u8>> {
        let mut block = sealed.to_vec();
        let nonce = Cipher::nonce(number);
        let padded = self.0.open_in_place(nonce, Aad::empty(), &mut block).ok()?;
        let (padded, size) = padded.split_last_chunk()?;
        let packed = padded.get(..u32::from_le_bytes(*size) as usize)?;
        let size = zstd::zstd_safe::get_frame_content_size(packed).ok()??;
        let size = usize::try_from(size).ok()?;
        let size = (size <= BLOCK_BYTES_MAX).then_some(size)?;
        zstd::bulk::decompress(packed, size).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("backup.key");
        let key = Key::generate();
        key.save(&path).unwrap();
        assert_eq!(Key::load(&path).unwrap(), key);
        assert!(key.save(&path).is_err(), "an existing key is never lost");
        std::fs::write(&path, "something else").unwrap();
        assert!(Key::load(&path).is_err());
        assert_ne!(Key::generate().id(), key.id());
    }

    #[test]
    fn block_decrypts_only_with_its_key_path_and_number() {
        let key = Key::generate();
        let salt = new_salt();
        let cipher = key.cipher("data/1", &salt);
        let sealed = cipher.seal(3, b"milk");
        assert_eq!(cipher.open(3, &sealed).unwrap(), b"milk");
        assert_eq!(cipher.open(4, &sealed), None);
        assert_eq!(key.cipher("data/2", &salt).open(3, &sealed), None);
        assert_eq!(
            Key::generate().cipher("data/1", &salt).open(3, &sealed),
            None
        );
        let mut changed = sealed;
        changed[0] ^= 1;
        assert_eq!(cipher.open(3, &changed), None);
    }

    #[test]
    fn padding_hides_a_correct_guess() {
        let cipher = Key::generate().cipher("data/1", &new_salt());
        let size = |guess: &str| {
            let plain = format!("card=4929-1234-5678-9012 {guess}");
            let sealed = cipher.seal(0, plain.as_bytes());
            assert_eq!(cipher.open(0, &sealed).unwrap(), plain.as_bytes());
            sealed.len()
        };
        assert_eq!(
            size("card=4929-1234-5678-9012"),
            size("card=7305-8861-2240-3917")
        );
        for bytes in 1..200_000 {
            let padded = padded_size(bytes);
            assert!(padded >= bytes && padded <= (bytes + bytes / 8).max(PADDED_BYTES_MIN));
            assert_eq!(padded_size(padded), padded);
        }
    }
}
