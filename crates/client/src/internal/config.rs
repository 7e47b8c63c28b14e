//! Access to the client's configuration for the command line.

use quorate_transport::{Credentials, CredentialsError, PemText};

use crate::config::ClientConfig;

#[doc(hidden)]
impl ClientConfig {
    /// Replaces the endpoints if there are any, and the region if there is one. Other endpoints
    /// also remove the configured region, because the client must ask these nodes.
    #[must_use]
    pub fn with(self, endpoints: Vec<String>, region: Option<String>) -> Self {
        if endpoints.is_empty() {
            ClientConfig {
                region: region.or(self.region),
                ..self
            }
        } else {
            ClientConfig {
                endpoints,
                region,
                ..self
            }
        }
    }

    /// Reads and checks the certificates, for programs that open connections of their own.
    ///
    /// # Errors
    ///
    /// Any [`CredentialsError`]. It names the file, and says how to fix it.
    pub fn credentials(&self) -> Result<Credentials, CredentialsError> {
        let [ca, certificate, key] = self.read_pem()?;
        Credentials::new(&ca, &certificate, &key)
    }

    pub(crate) fn read_pem(&self) -> Result<[PemText; 3], CredentialsError> {
        Ok([
            self.ca.read("the CA certificate")?,
            self.certificate.read("the certificate")?,
            self.key.read("the private key")?,
        ])
    }
}
