//! The text form of tokens, and their secrets.

use fencegate::{Nonce, Token, TokenError, internal::types::token::LockOwner};

const SECRET_TEXT: &str = "9f86d081884c7d659a2feaa0c55ad015";

#[test]
fn text_form_is_strict() {
    let long = "1".repeat(10_000);
    for (text, expected) in [
        ("", TokenError::Empty),
        (long.as_str(), TokenError::TooLong),
        ("1042", TokenError::NumberOnly(1042)),
        ("0", TokenError::Number),
        ("01", TokenError::Number),
        ("+1", TokenError::Number),
        (" 1", TokenError::StrayCharacter("a space")),
        ("-1", TokenError::Number),
        ("9223372036854775808", TokenError::TooLarge),
        ("1-2", TokenError::Secret),
        (&format!("0-{SECRET_TEXT}"), TokenError::Number),
        (&format!("01-{SECRET_TEXT}"), TokenError::Number),
        (&format!("1--{SECRET_TEXT}"), TokenError::Secret),
        (
            &format!("9223372036854775808-{SECRET_TEXT}"),
            TokenError::TooLarge,
        ),
        (&format!("1-{}", SECRET_TEXT.to_uppercase()), TokenError::Secret),
        (&format!("1-{}", &SECRET_TEXT[1..]), TokenError::Secret),
        (
            &format!("1-{SECRET_TEXT}\n"),
            TokenError::StrayCharacter("a line end"),
        ),
        ("1-", TokenError::Secret),
        ("1-é", TokenError::Secret),
        ("１-x", TokenError::Number),
    ] {
        assert_eq!(text.parse::<Token>(), Err(expected), "{text:?}");
    }
}

#[test]
fn debug_and_display_hide_secrets() {
    let token: Token = format!("2-{SECRET_TEXT}").parse().unwrap();
    let nonce: Nonce = SECRET_TEXT.parse().unwrap();
    let digest = token.digest();
    let owner = LockOwner::from([0x9f; 32]);
    let shown = format!("{token} {token:?} {digest} {digest:?} {nonce:?} {owner:?}");
    assert!(
        !shown.contains(&SECRET_TEXT[..6]) && !shown.contains(&hex::encode(digest.hash)[..6]),
        "{shown}"
    );
}

proptest::proptest! {
    #[test]
    fn parsing_never_panics_and_accepts_one_spelling(text in "\\PC*") {
        if let Ok(token) = text.parse::<Token>() {
            proptest::prop_assert_eq!(token.expose(), text);
        }
    }

    #[test]
    fn every_token_survives_its_text(number in 1i64.., secret: [u8; 16]) {
        let text = format!("{number}-{}", hex::encode(secret));
        proptest::prop_assert_eq!(text.parse::<Token>().unwrap().expose(), text);
    }
}
