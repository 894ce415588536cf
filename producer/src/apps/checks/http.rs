//! The probe of an HTTP check.
//!
//! It follows redirects itself, because reqwest would send most headers, and the body, to any other server.

use std::sync::Arc;

use aklight_checks::probe::{HttpProbe, RedirectPolicy};
use aklight_outbound::{ExpiryRecorder, USER_AGENT, is_unexpected_eof};
use reqwest::header::LOCATION;
use reqwest::redirect::Policy;
use reqwest::{Client, Method, Response, StatusCode, Url};

use super::probe::ProbeError;
use crate::apps::client::{REDIRECTS_MAX, ends_at_close};

/// How much of a response is read, in bytes.
const BODY_BYTES_MAX: usize = 1 << 20;

/// A longer body is searched on another thread, because the search would delay other checks.
const INLINE_SEARCH_BYTES_MAX: usize = 4 << 10;

impl From<reqwest::Error> for ProbeError {
    fn from(error: reqwest::Error) -> Self {
        Self::from_cause(&error.without_url())
    }
}

/// Sends the request, and checks the response. `status_code` gets the status of each response.
pub(super) async fn run(
    probe: &HttpProbe,
    recorder: &Arc<ExpiryRecorder>,
    status_code: &mut u16,
) -> Result<(), ProbeError> {
    let response = fetch(probe, recorder, status_code).await?;
    if !probe
        .statuses
        .iter()
        .any(|range| range.contains(status_code))
    {
        return Err(ProbeError::Failed(format!(
            "HTTP status {}",
            response.status()
        )));
    }

    let body = read_body(response, probe.regex.is_some()).await?;
    let Some(regex) = probe.regex.clone() else {
        return Ok(());
    };

    let is_short = body.len() <= INLINE_SEARCH_BYTES_MAX;
    let search = move || regex.is_match(&String::from_utf8_lossy(&body));
    let is_match = if is_short {
        search()
    } else {
        let searching = tokio::task::spawn_blocking(search);
        searching
            .await
            .map_err(|error| ProbeError::NotRun(error.to_string()))?
    };
    if !is_match {
        let reason = "the response does not match the regular expression";
        return Err(ProbeError::Failed(reason.to_owned()));
    }
    Ok(())
}

/// Returns the response that is not a redirect to follow.
async fn fetch(
    probe: &HttpProbe,
    recorder: &Arc<ExpiryRecorder>,
    status_code: &mut u16,
) -> Result<Response, ProbeError> {
    let client = Client::builder()
        .tls_backend_preconfigured(recorder.client_config())
        .user_agent(USER_AGENT)
        .redirect(Policy::none())
        .no_proxy()
        .pool_max_idle_per_host(0)
        .build()?;

    let mut url = probe.url.clone();
    let mut method = probe.method.clone();
    let mut has_left_origin = false;
    for _ in 0..=REDIRECTS_MAX {
        let mut request = client.request(method.clone(), url.clone());
        if !has_left_origin {
            request = request.headers(probe.headers.clone());
            if let Some(body) = &probe.body
                && method == probe.method
            {
                request = request.body(body.clone());
            }
        }

        let response = request.send().await?;
        *status_code = response.status().as_u16();
        if probe.redirects == RedirectPolicy::Never {
            return Ok(response);
        }
        let Some(next_url) = redirect_target(&response) else {
            return Ok(response);
        };

        has_left_origin |= next_url.origin() != probe.url.origin();
        if has_left_origin && probe.redirects == RedirectPolicy::SameOrigin {
            let reason =
                "it redirects to another server, which the check of a label does not follow";
            return Err(ProbeError::Failed(reason.to_owned()));
        }

        // Browsers and Go change the method after the other redirects (RFC 9110, section 15.4).
        let keeps_method = matches!(
            response.status(),
            StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT
        );
        if !keeps_method && method != Method::HEAD {
            method = Method::GET;
        }
        url = next_url;
    }
    Err(ProbeError::Failed(format!(
        "it redirects more than {REDIRECTS_MAX} times"
    )))
}

fn redirect_target(response: &Response) -> Option<Url> {
    if !matches!(response.status().as_u16(), 301..=303 | 307 | 308) {
        return None;
    }
    let location = response.headers().get(LOCATION)?;
    response
        .url()
        .join(&String::from_utf8_lossy(location.as_bytes()))
        .ok()
}

/// Reads the beginning of the body, because a server may fail after its headers. Returns it only if it `is_needed`.
async fn read_body(mut response: Response, is_needed: bool) -> Result<Vec<u8>, ProbeError> {
    let ends_at_close = ends_at_close(&response);
    let mut body = Vec::new();
    let mut bytes_left = BODY_BYTES_MAX;
    while bytes_left > 0 {
        let chunk = match response.chunk().await {
            Ok(Some(chunk)) => chunk,
            Ok(None) => break,
            Err(error) if ends_at_close && is_unexpected_eof(&error) => break,
            Err(error) => return Err(error.into()),
        };

        let length = chunk.len().min(bytes_left);
        if is_needed {
            body.extend_from_slice(&chunk[..length]);
        }
        bytes_left -= length;
    }
    Ok(body)
}
