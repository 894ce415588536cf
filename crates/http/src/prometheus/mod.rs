//! The HTTP API of Prometheus (<https://prometheus.io/docs/prometheus/latest/querying/api/>), as far as
//! docs/reference/compatibility.md lists it.
//!
//! `query`, `labels` and `status` read the series store. `rules` reads the newest records of alerts and consumers. A
//! principal sees the series whose topics it may read.

/// Defines the two handlers of a route: GET with the parameters in the query string, and POST with them in a form. Both
/// call the given function, which writes the field `data` of the JSON response.
macro_rules! endpoint {
    ($(#[$doc:meta])* $get:ident, $post:ident, $path:literal, $fields:ty, $respond:ident($data:ident) $(, $name:literal)?) => {
        $(#[$doc])*
        #[cfg_attr(test, utoipa::path(get, path = $path,
            params($fields $(, ($name = String, Path, description = "The name of a label", example = "job"))?),
            responses((status = 200, description = "The result", body = super::SuccessResponse),
                (status = 400, description = "The request is not valid", body = super::ErrorResponse),
                (status = 422, description = "The query cannot be evaluated", body = super::ErrorResponse))))]
        pub(crate) async fn $get(request: super::PrometheusRequest) -> axum::response::Response {
            request.$respond($data).await
        }

        $(#[$doc])*
        #[cfg_attr(test, utoipa::path(post, path = $path,
            params($(($name = String, Path, description = "The name of a label", example = "job"))?),
            request_body(content = inline($fields), content_type = "application/x-www-form-urlencoded"),
            responses((status = 200, description = "The result", body = super::SuccessResponse),
                (status = 400, description = "The request is not valid", body = super::ErrorResponse),
                (status = 422, description = "The query cannot be evaluated", body = super::ErrorResponse))))]
        pub(crate) async fn $post(request: super::PrometheusRequest) -> axum::response::Response {
            request.$respond($data).await
        }
    };
}

pub(super) mod labels;
mod params;
pub(super) mod query;
pub(super) mod rules;
pub(super) mod status;

use std::io::{self, Write};

use aklight_common::Pattern;
use aklight_promql::Error;
use aklight_protocol::monitoring::topics;
use aklight_store::history::HistoryReader;
use aklight_store::{StoreError, StoreHandle};
use axum::Json;
use axum::extract::{FromRequest, FromRequestParts, RawPathParams, Request};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::Value;

use self::params::QueryParams;
use super::api::ReadContext;
use super::problem::Problem;
use super::{SharedState, body};

/// The maximum size of a response in bytes. It is enough for 100,000 series with ten labels each, or for 2.5 million
/// points.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// The maximum length of an error text in characters. An error may quote labels, which a query can make very long.
const ERROR_CHARS_MAX: usize = 4096;

/// A function that writes the field `data` of a response, and possibly further fields after it.
type DataWriter<S> = fn(&S, &QueryParams, &mut Vec<u8>) -> Result<(), Error>;

/// A response of the Prometheus API.
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[expect(dead_code, reason = "it describes JSON that is written by hand")]
#[cfg_attr(test, schema(as = Success))]
struct SuccessResponse {
    /// Always `success`.
    status: String,
    /// As in Prometheus.
    data: Value,
    /// Reasons why the result is probably not what was intended.
    #[cfg_attr(test, schema(nullable = false))]
    warnings: Option<Vec<String>>,
    /// Less serious notes.
    #[cfg_attr(test, schema(nullable = false))]
    infos: Option<Vec<String>>,
}

/// An error of the Prometheus API.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "camelCase")]
#[cfg_attr(test, schema(as = Failure))]
struct ErrorResponse {
    /// Always `error`.
    status: String,
    /// `bad_data` or `execution`.
    error_type: String,
    /// What is wrong, and what to do.
    error: String,
}

/// A request with its parameters, collected from the path, the query string and the form in the body.
pub(crate) struct PrometheusRequest {
    context: ReadContext,
    params: QueryParams,
}

impl FromRequest<SharedState> for PrometheusRequest {
    type Rejection = Problem;

    async fn from_request(request: Request, state: &SharedState) -> Result<Self, Problem> {
        let (mut parts, mut body) = request.into_parts();
        let context = ReadContext::from_request_parts(&mut parts, state).await?;
        let path = RawPathParams::from_request_parts(&mut parts, state).await;
        let path = path.map_err(|error| Problem::bad_request(error.body_text()))?;
        let form = body::read_up_to(&mut body, body::QUERY_BYTES_MAX).await?;

        let texts = [&form[..], parts.uri.query().unwrap_or_default().as_bytes()];
        let decoded = texts
            .into_iter()
            .flat_map(|text| form_urlencoded::parse(text).into_owned());
        let pairs = path
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .chain(decoded);
        Ok(Self {
            context,
            params: QueryParams(pairs.collect()),
        })
    }
}

impl PrometheusRequest {
    /// Responds with data from the series store.
    async fn respond_with_series(self, data: DataWriter<HistoryReader>) -> Response {
        let Self { context, params } = self;
        let limit = match params.timeout() {
            Ok(limit) => limit,
            Err(error) => return to_response(Err(to_problem(error))),
        };

        // Dropping the future cancels the query.
        let query = context.query(move |reader| success_body(reader, &params, data));
        let Some(limit) = limit else {
            return to_response(query.await);
        };
        let timed_out = |_| {
            Err(to_problem(Error::Failed(format!(
                "the query takes over its timeout of {limit:?}"
            ))))
        };
        to_response(
            tokio::time::timeout(limit, query)
                .await
                .unwrap_or_else(timed_out),
        )
    }

    /// Responds with data from the records of alerts and consumers.
    async fn respond_with_records(self, data: DataWriter<StoreHandle>) -> Response {
        let Self { context, params } = self;
        let topics = [topics::ALL_ALERTS, topics::ALL_CONSUMER_REPORTS]
            .into_iter()
            .flat_map(Pattern::new)
            .collect();
        let result = context
            .read(topics, move |store, _| success_body(store, &params, data))
            .await;
        to_response(result)
    }
}

fn success_body<S>(
    source: &S,
    params: &QueryParams,
    data: DataWriter<S>,
) -> Result<Vec<u8>, Problem> {
    let mut out = br#"{"status":"success","data":"#.to_vec();
    data(source, params, &mut out)
        .and_then(|()| check_size(&out))
        .map_err(to_problem)?;
    out.push(b'}');
    Ok(out)
}

fn check_size(out: &[u8]) -> Result<(), Error> {
    if is_too_large(out) {
        return Err(Error::Failed(format!(
            "the response has over {} MiB: select fewer series, or use a longer step",
            RESPONSE_BYTES_MAX >> 20
        )));
    }
    Ok(())
}

fn to_response(result: Result<Response, Problem>) -> Response {
    let problem = match result {
        Ok(response) => return response,
        Err(problem) => problem,
    };
    let kind = match problem.status {
        StatusCode::BAD_REQUEST => "bad_data",
        StatusCode::UNPROCESSABLE_ENTITY => "execution",
        _ => return problem.into_response(),
    };

    let body = ErrorResponse {
        status: "error".to_owned(),
        error_type: kind.to_owned(),
        error: problem.text.clone(),
    };
    problem.with_body(Json(body))
}

fn to_problem(error: Error) -> Problem {
    match error {
        Error::Invalid(text) => Problem::bad_request(text),
        Error::Failed(text) => {
            let text: String = text.chars().take(ERROR_CHARS_MAX).collect();
            Problem::new(StatusCode::UNPROCESSABLE_ENTITY, text)
        }
        Error::Querier(error) => match error.downcast().map(|error| *error) {
            Ok(StoreError::Refused(text)) => to_problem(Error::Failed(text)),
            Ok(error) => error.into(),
            Err(error) => Problem::internal(error),
        },
    }
}

/// Whether a response has passed the size limit. Writers then stop, and the client gets an error instead.
const fn is_too_large(out: &[u8]) -> bool {
    out.len() > RESPONSE_BYTES_MAX
}

/// Appends a value as JSON. Stops in the middle if the response [is too large](is_too_large).
fn put(out: &mut Vec<u8>, value: &impl Serialize) {
    let _ = serde_json::to_writer(LimitedWriter(out), value);
}

struct LimitedWriter<'a>(&'a mut Vec<u8>);

impl Write for LimitedWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if is_too_large(self.0) {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
