//! The flags of the commands that use HTTP, and their client.

use aklight_client::{AdminClient, ClientError};
use aklight_common::boxed;
use clap::Args;
use serde_json::Value;

use crate::connect::{AddressList, BrokerListArgs, wait_for_broker};
use crate::output::OutputArgs;

/// The flags of every command that uses HTTP.
#[derive(Debug, Clone, Args)]
pub struct HttpArgs {
    /// The brokers, as named by `--brokers`.
    // This field is first, because its parser must see `--http`, which the parser of the next field removes.
    #[command(flatten)]
    pub brokers: BrokerListArgs,
    /// Where brokers serve HTTP, if not 70 ports above those of --brokers: host:port, separated by commas
    #[arg(long, env = "AKLIGHT_HTTP", value_name = "HOST:PORT,…", value_parser = parse_addresses)]
    http: Option<AddressList>,
}

/// The flags of a command that sends an HTTP request and prints the response.
#[derive(Debug, Args)]
pub struct AdminArgs {
    /// Where to send the request.
    #[command(flatten)]
    pub http: HttpArgs,
    /// How to print the response.
    #[command(flatten)]
    pub output: OutputArgs,
}

fn parse_addresses(list: &str) -> Result<AddressList, String> {
    if list.split(',').any(|address| !address.contains(':')) {
        return Err("write host:port, as in 127.0.0.1:7070".to_owned());
    }
    AddressList::parse(list)
}

impl HttpArgs {
    /// Returns a client for requests that any of the brokers can serve.
    pub fn any_broker(&self) -> HttpSession {
        self.session(self.addresses())
    }

    /// Returns a client that tries further HTTP addresses (`host:port`) if none of the named brokers responds.
    pub fn any_broker_or(&self, further: impl IntoIterator<Item = String>) -> HttpSession {
        self.session(self.addresses().into_iter().chain(further).collect())
    }

    /// Returns a client that never waits for a broker to start, for callers that poll.
    pub fn polling(&self) -> HttpSession {
        HttpSession {
            has_queried: true,
            ..self.any_broker()
        }
    }

    /// Returns a client that uses only the first broker of the list, for responses that describe one particular broker.
    pub fn first_broker(&self) -> HttpSession {
        self.session(self.addresses().into_iter().take(1).collect())
    }

    /// Returns the addresses at which the brokers serve HTTP.
    pub fn addresses(&self) -> Vec<String> {
        self.http
            .as_ref()
            .map_or_else(|| self.brokers.http_addresses(), |http| http.0.clone())
    }

    fn session(&self, addresses: Vec<String>) -> HttpSession {
        let args = self.brokers.login.clone();
        // The login depends on the address, because a local secret is used only for a broker that has it too.
        let admin = AdminClient::with_login_provider(addresses, move |address| {
            let args = args.clone();
            async move {
                let login = args.resolve(&[address]).await;
                login.map_err(|error| ClientError::InvalidInput(format!("{error:#}")))
            }
        });
        HttpSession {
            admin,
            has_queried: false,
        }
    }
}

/// The HTTP requests of one command. Up to its first query, they wait for a broker that is starting.
pub struct HttpSession {
    admin: AdminClient,
    has_queried: bool,
}

impl HttpSession {
    /// Returns the address of the broker that responded to the last query.
    pub fn address(&self) -> &str {
        self.admin.address()
    }

    /// Returns the client itself, which tasks can share. Its requests do not wait for a broker to start.
    pub fn into_client(self) -> AdminClient {
        self.admin
    }

    /// Sends a query for which the [`AdminClient`] has no method, and returns the response.
    #[boxed]
    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        self.query(|admin| admin.get(path)).await
    }

    /// Like [`Self::call`], for a method that changes nothing. Later requests no longer wait for a broker to start.
    pub async fn query<'a, T, F>(
        &'a mut self,
        method: impl Fn(&'a AdminClient) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let has_queried = std::mem::replace(&mut self.has_queried, true);
        let admin = &self.admin;
        send(has_queried, || method(admin)).await
    }

    /// Calls a method of the [`AdminClient`], and returns its result.
    pub async fn call<'a, T, F>(
        &'a self,
        method: impl Fn(&'a AdminClient) -> F,
    ) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let admin = &self.admin;
        send(self.has_queried, || method(admin)).await
    }
}

async fn send<T, F>(has_queried: bool, request: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let attempt = || async { Ok(request().await?) };
    if has_queried {
        attempt().await
    } else {
        wait_for_broker(attempt).await
    }
}
