//! Whole numbers that JSON spells with a fraction or an exponent. Gson and pandas write 9 as `9.0`, and Java
//! writes ten million as `1.0E7`. Postgres rejects these texts for an integer type.

/// The sender had the number as a 64-bit float, so it may have rounded one that has more digits.
const MAX_EXACT_DIGITS: usize = 15;

/// Returns the plain digits of a JSON number that has a fraction or an exponent, if it is whole and cannot
/// have been rounded. Returns `None` for all other JSON, which Postgres then gets unchanged.
///
/// This works on the text, because a float would turn `9.0000000000000000001` into 9.
pub(super) fn plain_digits(json: &str) -> Option<String> {
    let (sign, number) = json.split_at(usize::from(json.starts_with('-')));
    if !number.starts_with(|first: char| first.is_ascii_digit()) || !number.contains(['.', 'e', 'E']) {
        return None;
    }
    let (mantissa, exponent) = number.split_once(['e', 'E']).unwrap_or((number, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let significant = digits.trim_matches('0');
    if significant.is_empty() {
        return Some("0".into());
    }
    // The zeros between the last significant digit and the point. If that digit comes after the point, the
    // subtraction fails.
    let zeros = (digits.len() - digits.trim_end_matches('0').len())
        .checked_add_signed(exponent.parse().ok()?)?
        .checked_sub(fraction.len())?;
    let max_zeros = MAX_EXACT_DIGITS.checked_sub(significant.len())?;
    (zeros <= max_zeros).then(|| [sign, significant, &"0".repeat(zeros)].concat())
}
