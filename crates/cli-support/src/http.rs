//! The flags of the commands that use HTTP, and their client.

use std::time::Duration;

use aklight_client::{AdminClient, ClientError, Method};
use aklight_common::boxed;
use anyhow::Context;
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

    /// Sends a query and returns the response.
    #[boxed]
    pub async fn get(&mut self, path: &str) -> anyhow::Result<Value> {
        let response = self.send(|| self.admin.get(path)).await;
        self.has_queried = true;
        response
    }

    /// Sends a request that changes something, and returns the response.
    #[boxed]
    pub async fn mutate(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> anyhow::Result<Value> {
        self.send(|| self.admin.mutate(method.clone(), path, body))
            .await
    }

    /// Sends a GET request that receives queue messages. It is not idempotent, so it is never retried. The broker may
    /// wait up to `wait` before it responds.
    #[boxed]
    pub async fn receive(&self, path: &str, wait: Duration) -> anyhow::Result<Value> {
        self.send(|| self.admin.mutate_with_wait(Method::GET, path, None, wait))
            .await
    }

    /// Sends a POST request. Returns the broker's description of the result.
    #[boxed]
    pub async fn post(&self, path: &str, body: &Value) -> anyhow::Result<String> {
        let response = self.mutate(Method::POST, path, Some(body)).await?;
        response["done"]
            .as_str()
            .map(str::to_owned)
            .with_context(|| {
                format!("{path} does not report what it did: is this the HTTP port of a broker?")
            })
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
        self.send(|| method(admin)).await
    }

    async fn send<T, F>(&self, request: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let attempt = || async { Ok(request().await?) };
        if self.has_queried {
            attempt().await
        } else {
            wait_for_broker(attempt).await
        }
    }
}
