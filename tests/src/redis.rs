//! A Redis client that can also send what no library would.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// A connection to the Redis frontend. Methods without `try_` panic if it fails.
#[derive(Debug)]
pub struct RedisClient(BufReader<TcpStream>);

impl RedisClient {
    /// Connects to this address.
    #[must_use]
    pub fn connect(address: &str) -> RedisClient {
        RedisClient::try_connect(address, Duration::from_secs(120)).unwrap()
    }

    /// Connects to this address, with a timeout for each reply.
    ///
    /// # Errors
    /// If the connection fails.
    pub fn try_connect(address: &str, timeout: Duration) -> io::Result<RedisClient> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        Ok(RedisClient(BufReader::new(stream)))
    }

    /// Sends a command, and returns its reply.
    ///
    /// # Errors
    /// If the connection fails or times out. It must not be used again.
    pub fn try_call(&mut self, argv: &[impl AsRef<[u8]>]) -> io::Result<String> {
        self.0.get_mut().write_all(&RedisClient::encoded(argv))?;
        self.try_reply()
    }

    /// A command, as it is sent.
    #[must_use]
    pub fn encoded(argv: &[impl AsRef<[u8]>]) -> Vec<u8> {
        let mut bytes = format!("*{}\r\n", argv.len()).into_bytes();
        for argument in argv.iter().map(AsRef::as_ref) {
            bytes.extend(
                [
                    format!("${}\r\n", argument.len()).as_bytes(),
                    argument,
                    b"\r\n",
                ]
                .concat(),
            );
        }
        bytes
    }

    /// Sends bytes while it reads so many replies.
    pub fn exchange(&mut self, bytes: &[u8], replies: usize) -> Vec<String> {
        let mut stream = self.0.get_ref().try_clone().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(move || stream.write_all(bytes).unwrap());
            (0..replies).map(|_| self.reply()).collect()
        })
    }

    /// Reads until the frontend closes the connection.
    pub fn wait_for_close(&mut self) {
        if let Err(error) = std::io::copy(&mut self.0, &mut std::io::sink()) {
            assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        }
    }

    /// Sends a command, and returns its reply.
    pub fn call(&mut self, argv: &[impl AsRef<[u8]>]) -> String {
        self.send(&RedisClient::encoded(argv))
    }

    /// Sends an encoded command, and returns its reply.
    pub fn send(&mut self, command: &[u8]) -> String {
        self.0.get_mut().write_all(command).unwrap();
        self.reply()
    }

    /// Reads a reply, and returns it as words with spaces between them. Numbers, errors and the
    /// lengths of lists keep their marks. A text of more than 2,000 bytes becomes its length, such
    /// as `$5000`.
    pub fn reply(&mut self) -> String {
        self.try_reply().unwrap()
    }

    fn try_reply(&mut self) -> io::Result<String> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        if !line.ends_with("\r\n") {
            return Err(io::Error::other("the frontend has closed"));
        }
        line.truncate(line.len() - 2);
        match (&line[..1], line[1..].parse::<usize>()) {
            ("$", Ok(len)) => {
                let mut text = vec![0; len + 2];
                self.0.read_exact(&mut text)?;
                Ok(if len > 2_000 {
                    line
                } else {
                    String::from_utf8_lossy(&text[..len]).into_owned()
                })
            }
            ("*", Ok(count)) => {
                (0..count).try_fold(line, |all, _| Ok(all + " " + &self.try_reply()?))
            }
            _ => Ok(line),
        }
    }
}
