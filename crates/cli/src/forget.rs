//! `aklight forget`: hides a host or a consumer in all views, and ends its alerts. It is meant for hosts and consumers
//! that no longer exist.

use aklight_cli_support::http::AdminArgs;
use aklight_protocol::api::ForgetRequest;
use clap::Args;

#[derive(Debug, Args)]
pub struct ForgetArgs {
    /// The name of the host's producer, or of the consumer
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

/// Forgets the host with the given name or, if there is none, the consumer.
pub async fn run(args: &ForgetArgs) -> anyhow::Result<()> {
    let request = ForgetRequest::Name(args.name.clone());
    let http = args.admin.http.any_broker();
    let response = http.call(|admin| admin.forget(&request)).await?;
    args.admin.output.done(&response.done)
}
