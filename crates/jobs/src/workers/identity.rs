//! Mutual TLS between a jobs server and its workers.
//!
//! Each server process creates one certificate, and stores it with its key in the topic `$jobs/~workers`. All ports
//! present that certificate, and accept no other. So whoever may read the topic may be a worker, and a worker, which
//! runs users' programs, never has the cluster's secret.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use ballista_core::extension::EndpointOverrideFn;
use ballista_core::utils::{GrpcServerConfig, create_grpc_server};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity, Server, ServerTlsConfig};

/// The name in the certificate. Workers are reached by their addresses, which it cannot list.
const SERVER_NAME: &str = "jobs.aklight.invalid";

/// How long connecting and the TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The pause after a connection could not be accepted. The process may have run out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The record of `$jobs/~workers`. It has no `Debug`, so that the key cannot reach a log.
#[derive(Clone, Serialize, Deserialize)]
pub struct WorkerIdentity {
    /// Identifies the server's process, as in its lease.
    pub instance: String,
    /// Where workers connect, as `host:port`. The lease has it too, but more accounts may write the lease.
    pub scheduler: String,
    /// The self-signed certificate, in PEM.
    certificate: String,
    /// Its private key, in PEM.
    key: String,
    /// The secret with which every task begins. See [`Self::forward`].
    pub task_token: [u8; 16],
    /// The directory in which tasks may use files, if there is one.
    pub files: Option<PathBuf>,
}

impl WorkerIdentity {
    pub fn generate(instance: String, scheduler: String) -> Result<Self> {
        let pair = rcgen::generate_simple_self_signed([SERVER_NAME.to_owned()])?;
        let certificate = pair.cert.pem();
        let key = pair.signing_key.serialize_pem();
        Ok(Self {
            instance,
            scheduler,
            certificate,
            key,
            task_token: rand::random(),
            files: None,
        })
    }

    /// Returns the function that makes a client of Ballista use TLS.
    pub fn client_override(&self) -> EndpointOverrideFn {
        let tls = ClientTlsConfig::new()
            .domain_name(SERVER_NAME)
            .ca_certificate(Certificate::from_pem(&self.certificate))
            .identity(Identity::from_pem(&self.certificate, &self.key));
        // Ballista's endpoint has the scheme `http`, with which tonic would ignore the TLS settings.
        Arc::new(move |plain: Endpoint| {
            let address = plain
                .uri()
                .authority()
                .ok_or("the endpoint has no address")?;
            let endpoint =
                Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls.clone())?;
            Ok(endpoint
                .connect_timeout(HANDSHAKE_TIMEOUT)
                .http2_keep_alive_interval(HANDSHAKE_TIMEOUT))
        })
    }

    /// Returns a gRPC server that requires the certificate of its clients.
    pub fn server(&self, config: &GrpcServerConfig) -> Result<Server, tonic::transport::Error> {
        let tls = ServerTlsConfig::new()
            .identity(Identity::from_pem(&self.certificate, &self.key))
            .client_ca_root(Certificate::from_pem(&self.certificate));
        create_grpc_server(config).tls_config(tls.timeout(HANDSHAKE_TIMEOUT))
    }

    /// Accepts clients that have the certificate, and connects them to the plain port `target` on loopback. Ballista
    /// opens the port for tasks itself, without TLS. Other users of the host can reach that port, but lack
    /// `task_token`.
    pub async fn forward(&self, listener: TcpListener, target: std::net::SocketAddr) -> Result<()> {
        let certificate = CertificateDer::from_pem_slice(self.certificate.as_bytes())?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.clone())?;
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone()).build()?;
        let mut config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_single_cert(
                vec![certificate],
                PrivateKeyDer::from_pem_slice(self.key.as_bytes())?,
            )?;
        config.alpn_protocols = vec![b"h2".to_vec()];

        let acceptor = TlsAcceptor::from(Arc::new(config));
        loop {
            let Ok((client, _)) = listener.accept().await else {
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };

            let acceptor = acceptor.clone();
            // An error ends only this connection. Its client reports it.
            tokio::spawn(async move {
                client.set_nodelay(true)?;
                let mut client = timeout(HANDSHAKE_TIMEOUT, acceptor.accept(client)).await??;
                let mut executor = TcpStream::connect(target).await?;
                executor.set_nodelay(true)?;
                tokio::io::copy_bidirectional(&mut client, &mut executor).await
            });
        }
    }
}
