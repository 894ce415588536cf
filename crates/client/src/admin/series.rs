//! The requests that import and delete series.

use std::sync::atomic::Ordering;

use reqwest::Method;
use reqwest::header::CONTENT_TYPE;

use super::{AdminClient, FailedAttempts, MUTATION_TIMEOUT, RequestError};
use crate::error::ClientError;

impl AdminClient {
    /// Stores history from another system. `body` is a request of Prometheus remote write 1.0, compressed with Snappy.
    /// The request can be repeated.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`]. The status is 400 if some samples were refused; the others are stored.
    pub async fn import_samples(&self, body: &[u8]) -> Result<(), ClientError> {
        self.post_repeatable("/api/v1/write?imported=true", body)
            .await
    }

    /// Deletes samples of series. `query` is a query string with `match[]`, and optionally `start` and `end`.
    ///
    /// # Errors
    /// Fails in the same cases as [`Self::get`].
    pub async fn delete_series(&self, query: &str) -> Result<(), ClientError> {
        self.post_repeatable(&format!("/api/v1/admin/tsdb/delete_series?{query}"), &[])
            .await
    }

    /// Sends a request that has the same effect when it is repeated to one broker after another.
    async fn post_repeatable(&self, path: &str, body: &[u8]) -> Result<(), ClientError> {
        let mut failures = FailedAttempts::default();
        for index in self.attempt_order() {
            let address = &self.addresses[index];
            let attempt = async {
                let mut request = self
                    .build_request(address, Method::POST, path, false)
                    .await?
                    .timeout(MUTATION_TIMEOUT);
                if !body.is_empty() {
                    request = request
                        .header(CONTENT_TYPE, "application/x-protobuf")
                        .body(body.to_vec());
                }
                Self::execute(request, address, path).await
            };
            match attempt.await {
                Ok(_) => {
                    self.preferred.store(index, Ordering::Relaxed);
                    return Ok(());
                }
                Err(RequestError::Rejected(error)) => return Err(error),
                Err(error) => failures.add(&format!("http://{address}{path}"), error),
            }
        }
        Err(failures.into_error())
    }
}
