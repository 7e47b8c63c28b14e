//! Access to the client's configuration for the command line.

use quorate_transport::{Credentials, CredentialsError, PemText};

use crate::config::ClientConfig;

#[doc(hidden)]
impl ClientConfig {
    /// Overrides the endpoints, unless `endpoints` is empty, and the region, if one is given.
    /// Overriding the endpoints also clears the configured region, so that requests go to those
    /// nodes.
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

    /// Loads and validates the certificates, for programs that open their own connections.
    ///
    /// # Errors
    ///
    /// Any [`CredentialsError`], naming the file and a fix.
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
