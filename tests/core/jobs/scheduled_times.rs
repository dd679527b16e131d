//! The forms of a scheduled time. Rust and SQL read each one alike, whatever the session's settings are.

use fencegate::ScheduledTime;
use testkit::Backend;

const TIMES: &[(&str, &str)] = &[
    ("2026-12-26", "2026-12-26T00:00:00Z"),
    (" 2026-12-26\r\n", "2026-12-26T00:00:00Z"),
    ("2026/1/2", "2026-01-02T00:00:00Z"),
    ("2026-12", "2026-12-01T00:00:00Z"),
    ("2026-12-26T03+01:00", "2026-12-26T02:00:00Z"),
    ("2026-12-26 3:04 utc", "2026-12-26T03:04:00Z"),
    ("2026-12-26_03:04:05 -0530", "2026-12-26T08:34:05Z"),
    ("2026-12-26 00:30-00:45", "2026-12-26T01:15:00Z"),
    ("2026-01-01t00:00+14", "2025-12-31T10:00:00Z"),
    ("2026-12-26T03:04:05.120Z", "2026-12-26T03:04:05.12Z"),
    (
        "2026-12-26T03:04:05,123456789+00:00",
        "2026-12-26T03:04:05.123456Z",
    ),
    ("1798254000", "2026-12-26T03:00:00Z"),
    ("@1798254000.5", "2026-12-26T03:00:00.5Z"),
    ("@20261226", "1970-08-23T12:07:06Z"),
    ("2026122660", "2034-03-16T11:51:00Z"),
    ("0", "1970-01-01T00:00:00Z"),
];

const REFUSED: &[(&str, &str)] = &[
    ("2026-12-26 03:00", "no time zone"),
    ("2026-12-26T03", "no time zone"),
    ("01/02/2026", "order of day and month"),
    ("26.12.26", "order of day and month"),
    ("2026", "a date or a number of seconds"),
    ("202612", "a date or a number of seconds"),
    ("20261226", "a date or a number of seconds"),
    ("2026122611", "a date or a number of seconds"),
    ("1798254000000", "milliseconds"),
    ("202612260300", "without dashes"),
    ("Today", "its own clock"),
    ("2026-02-30", "no such day"),
    ("2026-13", "no such day"),
    ("", "empty"),
    ("2026-12-26 24:00Z", "not recognized"),
    ("2026-12-26 03:00 CST", "not recognized"),
    ("2026-12-26 03:00+1", "not recognized"),
    ("0001-01-01T00:00:00Z", "not recognized"),
    ("infinity", "not recognized"),
    ("-5", "not recognized"),
    ("２０２６-12-26", "not recognized"),
];

#[tokio::test]
async fn rust_and_sql_read_the_same_times() {
    let backend = Backend::postgres().await;
    let mut session = backend.session().await;
    session
        .must("set timezone = 'Asia/Tokyo'; set datestyle = 'SQL, DMY'")
        .await;
    for (text, expected) in TIMES {
        assert_eq!(text.parse::<ScheduledTime>().unwrap().to_string(), *expected);
        let is_same = format!("select fencegate.scheduled_time('{text}') = '{expected}'");
        assert_eq!(session.text(&is_same).await, "t", "{text}");
    }
    for (text, cause) in REFUSED {
        let error = text.parse::<ScheduledTime>().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
        let query = sqlx::query("select fencegate.scheduled_time($1)").bind(text);
        let error = query.execute(&backend.pool()).await.unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
}
