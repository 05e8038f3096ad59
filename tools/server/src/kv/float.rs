//! Software floating point with a 64-bit mantissa, for `INCRBYFLOAT`.
//!
//! Redis adds in the C type `long double` and prints up to 17 fractional digits. That type is
//! platform-dependent, but replicas must agree on every digit. This module therefore implements the
//! 80-bit x86 type with integers, and produces the same digits as Redis on x86 on any machine.
//! Rounding follows IEEE 754: to nearest, ties to even.
//!
//! The cost of parsing must not depend on the exponent, which takes only a few bytes to write. The
//! power of ten is therefore approximated with 128 bits, which nearly always determines how the
//! mantissa is rounded. Otherwise the number is compared exactly with the midpoint between its two
//! neighbors. Except for small powers, only long inputs reach this case.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt;

/// Maximum length of a number's text.
const TEXT_BYTES_MAX: usize = 5 * 1024;
/// Binary exponents beyond which a number is infinite or zero.
const EXPONENT_MAX: i64 = 16_384 - 64;
const EXPONENT_MIN: i64 = -16_445;
/// Value at which parsed decimal exponents saturate, far outside the range of finite, non-zero
/// numbers.
const DECIMAL_EXPONENT_MAX: i64 = 120_000;
/// Numbers of at least `10^DECIMAL_MAX` are infinite, and numbers below `10^DECIMAL_MIN` are zero.
const DECIMAL_MAX: i64 = 4_933;
const DECIMAL_MIN: i64 = -4_932;
/// Number of leading digits used for the approximation. Further digits only matter if these do not
/// determine the result.
const DIGITS_FIRST: usize = 38;
/// Error bound for the low bits of a product with a power of ten: a few units for each of at most
/// 20 multiplications, doubled by each squaring.
const PRODUCT_ERROR: u64 = 1 << 24;
const FRACTION_DIGITS: usize = 17;
/// Largest binary exponent accepted in a hexadecimal number, which is expanded to decimal digits.
const EXACT_EXPONENT_MAX: u64 = 1_100;

/// The increment that a client passes to `INCRBYFLOAT`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Summand {
    /// A finite number, converted to the format of log entries.
    Finite(Cow<'static, [u8]>),
    /// The text is already a finite number in the format of log entries.
    AsWritten,
    /// An infinity, so the sum cannot be finite.
    Infinite,
    /// Not a valid number.
    None,
}

impl Summand {
    /// Parses an increment. Log entries only contain decimal numbers, so a hexadecimal number is
    /// converted.
    #[must_use]
    pub fn of(text: &[u8]) -> Self {
        match Extended::parse(text) {
            Some(number) if number.infinite => Self::Infinite,
            Some(_) => Self::AsWritten,
            None => match Extended::parse_hexadecimal(text).and_then(Extended::exact_text) {
                Some(text) => Self::Finite(Cow::Owned(text.into_bytes())),
                None => Self::None,
            },
        }
    }
}

/// `mantissa * 2^exponent`; the highest bit of the mantissa is set unless it is zero.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Extended {
    negative: bool,
    mantissa: u64,
    exponent: i64,
    infinite: bool,
}

impl Extended {
    pub(super) const ZERO: Self =
        Self { negative: false, mantissa: 0, exponent: 0, infinite: false };

    /// Parses a decimal number or an infinity. Returns `None` for other text, NaN, and numbers too
    /// large or too small for the type.
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        if text.is_empty() || text.len() > TEXT_BYTES_MAX {
            return None;
        }
        let (negative, text) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            rest => (false, rest),
        };
        if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") {
            return Some(Self { negative, infinite: true, ..Self::ZERO });
        }
        let (digits, exponent) = decimal(text)?;
        let number = Self::from_decimal(&digits, exponent)?;
        Some(Self { negative, ..number })
    }

    /// Parses a hexadecimal number such as `-0x1f.8p-3`.
    fn parse_hexadecimal(text: &[u8]) -> Option<Self> {
        let (negative, text) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            rest => (false, rest),
        };
        let [b'0', b'x' | b'X', text @ ..] = text else { return None };
        let marker = text.iter().position(|byte| matches!(byte, b'p' | b'P'));
        let (number, mut exponent) = match marker {
            None => (text, 0),
            Some(at) => (&text[..at], signed_exponent(&text[at + 1..])?),
        };
        let (mut bits, mut digits, mut point) = (0_u128, 0, false);
        for byte in number {
            match char::from(*byte).to_digit(16) {
                // More than 31 digits do not fit in the mantissa.
                Some(digit) if bits >> 124 == 0 => bits = bits << 4 | u128::from(digit),
                None if *byte == b'.' && !point => {
                    point = true;
                    continue;
                }
                _ => return None,
            }
            digits += 1;
            exponent -= if point { 4 } else { 0 };
        }
        let number = Self::rounded(bits, exponent).filter(|_| digits > 0)?;
        (bits == 0 || number.mantissa != 0).then_some(Self { negative, ..number })
    }

    /// Returns the exact decimal representation, or `None` if it would be too long.
    fn exact_text(self) -> Option<String> {
        let zeros = self.mantissa.trailing_zeros().min(63);
        let (mantissa, exponent) = (self.mantissa >> zeros, self.exponent + i64::from(zeros));
        let power = exponent.unsigned_abs();
        if power > EXACT_EXPONENT_MAX {
            return None;
        }
        let base = if exponent < 0 { 5 } else { 2 };
        let digits = Decimal::of(mantissa).times(&Decimal::power(base, power));
        let sign = if self.negative { "-" } else { "" };
        Some(if exponent < 0 {
            format!("{sign}{digits}e-{power}")
        } else {
            format!("{sign}{digits}")
        })
    }

    /// Returns the sum, or `None` if it is infinite or NaN.
    pub(super) fn checked_add(self, other: Self) -> Option<Self> {
        if self.infinite || other.infinite {
            return None;
        }
        if self.mantissa == 0 || other.mantissa == 0 {
            return Some(if self.mantissa == 0 { other } else { self });
        }
        let (large, small) = if (self.exponent, self.mantissa) >= (other.exponent, other.mantissa) {
            (self, other)
        } else {
            (other, self)
        };
        // 62 guard bits are more than rounding needs, and leave room for a carry.
        let high = u128::from(large.mantissa) << 62;
        let low = shift_right_sticky(
            u128::from(small.mantissa) << 62,
            (large.exponent - small.exponent).unsigned_abs(),
        );
        let sum = if large.negative == small.negative { high + low } else { high - low };
        if sum == 0 {
            return Some(Self::ZERO);
        }
        let number = Self::rounded(sum, large.exponent - 62)?;
        Some(Self { negative: large.negative, ..number })
    }

    /// Rounds `bits * 2^exponent` to a 64-bit mantissa.
    fn rounded(bits: u128, exponent: i64) -> Option<Self> {
        let spare = i64::from(128 - bits.leading_zeros()) - 64;
        let (mut mantissa, mut exponent) = if spare <= 0 {
            ((bits << -spare) as u64, exponent + spare)
        } else {
            let rest = bits & ((1 << spare) - 1);
            let half = 1_u128 << (spare - 1);
            let mantissa = (bits >> spare) as u64;
            let up = rest > half || (rest == half && mantissa & 1 == 1);
            let (sum, carried) = mantissa.overflowing_add(u64::from(up));
            if carried { (1 << 63, exponent + spare + 1) } else { (sum, exponent + spare) }
        };
        if exponent > EXPONENT_MAX {
            return None;
        }
        if exponent < EXPONENT_MIN {
            (mantissa, exponent) = (0, 0);
        }
        Some(Self { negative: false, mantissa, exponent, infinite: false })
    }

    /// Converts `digits * 10^exponent`. Returns `None` on overflow or underflow.
    fn from_decimal(digits: &[u8], exponent: i64) -> Option<Self> {
        let zeros = digits.iter().take_while(|digit| **digit == 0).count();
        let digits = &digits[zeros..];
        if digits.is_empty() {
            return Some(Self::ZERO);
        }
        let magnitude = digits.len() as i64 + exponent;
        if magnitude > DECIMAL_MAX || magnitude <= DECIMAL_MIN {
            return None;
        }
        let first = &digits[..digits.len().min(DIGITS_FIRST)];
        let number = first.iter().fold(0_u128, |number, digit| number * 10 + u128::from(*digit));
        let dropped = (digits.len() - first.len()) as i64;
        if dropped == 0
            && let Some(power) = u32::try_from(exponent).ok().and_then(|e| 10_u128.checked_pow(e))
            && let Some(exact) = number.checked_mul(power)
        {
            return Self::rounded(exact, 0);
        }
        let scaled = Approximate::of(number).times(Approximate::power_of_ten(exponent + dropped));
        let (mut bits, half) = (scaled.mantissa, 1_u64 << 63);
        if (bits as u64).abs_diff(half) <= PRODUCT_ERROR {
            // At or very near the midpoint between two mantissas, so compare exactly.
            bits = bits >> 64 << 64 | u128::from(half);
            bits = match compare((digits, exponent), (bits >> 63, scaled.exponent + 63)) {
                Ordering::Less => bits - 1,
                Ordering::Equal => bits,
                Ordering::Greater => bits + 1,
            };
        }
        Self::rounded(bits, scaled.exponent).filter(|number| number.mantissa != 0)
    }
}

/// `mantissa * 2^exponent`. The highest mantissa bit is set, and the lowest bits may be inexact.
#[derive(Clone, Copy, Debug)]
struct Approximate {
    mantissa: u128,
    exponent: i64,
}

impl Approximate {
    fn of(number: u128) -> Self {
        let spare = number.leading_zeros();
        Self { mantissa: number << spare, exponent: -i64::from(spare) }
    }

    fn times(self, other: Self) -> Self {
        let halves = |number: u128| (number >> 64, u128::from(number as u64));
        let ((a, b), (c, d)) = (halves(self.mantissa), halves(other.mantissa));
        let middle = ((b * d) >> 64) + u128::from((a * d) as u64) + u128::from((b * c) as u64);
        let high = a * c + ((a * d) >> 64) + ((b * c) >> 64) + (middle >> 64);
        let spare = high.leading_zeros();
        // Both mantissas are normalized, so the product has at most one leading zero.
        let mantissa = high << spare | u128::from(spare == 1 && middle >> 63 & 1 == 1);
        Self { mantissa, exponent: self.exponent + other.exponent + 128 - i64::from(spare) }
    }

    fn power_of_ten(exponent: i64) -> Self {
        // 0.1 is 0.8 * 2^-3.
        let tenth = Self { mantissa: u128::MAX / 5 * 4 + 1, exponent: -131 };
        let mut square = if exponent < 0 { tenth } else { Self::of(10) };
        let (mut power, mut left) = (Self::of(1), exponent.unsigned_abs());
        while left > 0 {
            if left & 1 == 1 {
                power = power.times(square);
            }
            square = square.times(square);
            left >>= 1;
        }
        power
    }
}

/// Compares `digits * 10^ten` with `number * 2^two`.
fn compare((digits, ten): (&[u8], i64), (number, two): (u128, i64)) -> Ordering {
    let (mut one, mut other) = (Big::from_digits(digits), Big::from_u128(number));
    let fives = if ten < 0 { &mut other } else { &mut one };
    fives.multiply_by_power_of_five(ten.unsigned_abs());
    let twos = if ten < two { &mut other } else { &mut one };
    twos.shift_left(ten.abs_diff(two) as usize);
    one.compare(&other)
}

/// Splits a decimal number into its digits and the decimal exponent of the last digit.
fn decimal(text: &[u8]) -> Option<(Vec<u8>, i64)> {
    let marker = text.iter().position(|byte| matches!(byte, b'e' | b'E'));
    let (number, mut exponent) = match marker {
        None => (text, 0),
        Some(at) => (&text[..at], signed_exponent(&text[at + 1..])?),
    };
    let mut digits = Vec::with_capacity(number.len());
    let mut point = false;
    for &byte in number {
        match byte {
            b'0'..=b'9' => {
                digits.push(byte - b'0');
                exponent -= i64::from(point);
            }
            b'.' if !point => point = true,
            _ => return None,
        }
    }
    (!digits.is_empty()).then_some((digits, exponent))
}

fn signed_exponent(text: &[u8]) -> Option<i64> {
    let (negative, digits) = match text {
        [b'-', rest @ ..] => (true, rest),
        [b'+', rest @ ..] => (false, rest),
        rest => (false, rest),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    // Saturate far outside the range of finite, non-zero numbers.
    let value = digits.iter().fold(0_i64, |value, digit| {
        (value * 10 + i64::from(digit - b'0')).min(DECIMAL_EXPONENT_MAX)
    });
    Some(if negative { -value } else { value })
}

fn shift_right_sticky(bits: u128, by: u64) -> u128 {
    match by {
        0 => bits,
        by if by >= 127 => u128::from(bits != 0),
        by => bits >> by | u128::from(bits & ((1 << by) - 1) != 0),
    }
}

impl fmt::Display for Extended {
    /// Formats like `%.17Lf`, without trailing zeros.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut digits = if self.exponent >= 0 {
            let power = Decimal::power(2, self.exponent.unsigned_abs());
            power.times(&Decimal::of(self.mantissa)).to_string() + &"0".repeat(FRACTION_DIGITS)
        } else {
            let scaled = u128::from(self.mantissa) * 10_u128.pow(FRACTION_DIGITS as u32);
            shift_right_to_even(scaled, self.exponent.unsigned_abs()).to_string()
        };
        if digits.len() <= FRACTION_DIGITS {
            digits.insert_str(0, &"0".repeat(FRACTION_DIGITS + 1 - digits.len()));
        }
        let (whole, fraction) = digits.split_at(digits.len() - FRACTION_DIGITS);
        let fraction = fraction.trim_end_matches('0');
        let sign = if self.negative && (whole != "0" || !fraction.is_empty()) { "-" } else { "" };
        match fraction {
            "" => write!(f, "{sign}{whole}"),
            fraction => write!(f, "{sign}{whole}.{fraction}"),
        }
    }
}

fn shift_right_to_even(bits: u128, by: u64) -> u128 {
    if by >= 127 {
        return 0;
    }
    let (quotient, rest, half) = (bits >> by, bits & ((1 << by) - 1), 1_u128 << (by - 1));
    quotient + u128::from(rest > half || (rest == half && quotient & 1 == 1))
}

/// A big natural number in base 2^64, least significant digit first.
struct Big(Vec<u64>);

impl Big {
    fn from_u128(number: u128) -> Self {
        Self(vec![number as u64, (number >> 64) as u64])
    }

    fn from_digits(digits: &[u8]) -> Self {
        let mut number = Self(Vec::new());
        for group in digits.chunks(18) {
            let value = group.iter().fold(0, |value, digit| value * 10 + u64::from(*digit));
            number.multiply_add(10_u64.pow(group.len() as u32), value);
        }
        number
    }

    fn multiply_add(&mut self, factor: u64, summand: u64) {
        let mut carry = u128::from(summand);
        for word in &mut self.0 {
            carry += u128::from(*word) * u128::from(factor);
            *word = carry as u64;
            carry >>= 64;
        }
        if carry != 0 {
            self.0.push(carry as u64);
        }
    }

    fn multiply_by_power_of_five(&mut self, mut exponent: u64) {
        while exponent > 0 {
            let step = exponent.min(27);
            self.multiply_add(5_u64.pow(step as u32), 0);
            exponent -= step;
        }
    }

    fn shift_left(&mut self, bits: usize) {
        self.multiply_add(1 << (bits % 64), 0);
        self.0.splice(0..0, std::iter::repeat_n(0, bits / 64));
    }

    fn compare(&self, other: &Self) -> Ordering {
        let length = self.0.len().max(other.0.len());
        let word = |number: &Self, at: usize| number.0.get(at).copied().unwrap_or(0);
        let words = (0..length).rev().map(|at| word(self, at).cmp(&word(other, at)));
        words.into_iter().find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
    }
}

/// A big natural number in base 10^9, least significant digit first.
struct Decimal(Vec<u32>);

const GROUP: u128 = 1_000_000_000;

impl Decimal {
    fn of(mut number: u64) -> Self {
        let mut groups = Vec::new();
        while number > 0 {
            groups.push((number % GROUP as u64) as u32);
            number /= GROUP as u64;
        }
        Self(groups)
    }

    fn times(&self, other: &Self) -> Self {
        let mut sums = vec![0_u128; self.0.len() + other.0.len()];
        for (at, one) in self.0.iter().enumerate() {
            for (sum, two) in sums[at..].iter_mut().zip(&other.0) {
                *sum += u128::from(u64::from(*one) * u64::from(*two));
            }
        }
        let mut carry = 0;
        let groups = sums.into_iter().map(|sum| {
            carry += sum;
            let group = (carry % GROUP) as u32;
            carry /= GROUP;
            group
        });
        let mut groups: Vec<u32> = groups.collect();
        groups.truncate(groups.iter().rposition(|group| *group != 0).map_or(0, |at| at + 1));
        Self(groups)
    }

    fn power(base: u64, exponent: u64) -> Self {
        if let Some(power) = u32::try_from(exponent).ok().and_then(|e| base.checked_pow(e)) {
            return Self::of(power);
        }
        let half = Self::power(base, exponent / 2);
        let square = half.times(&half);
        if exponent.is_multiple_of(2) { square } else { square.times(&Self::of(base)) }
    }
}

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut groups = self.0.iter().rev();
        write!(f, "{}", groups.next().copied().unwrap_or(0))?;
        groups.try_for_each(|group| write!(f, "{group:09}"))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use num_reference::rounded_by_division;
    use proptest::prelude::*;

    use super::*;

    /// Reference implementation based on long division: slow, but short enough to verify by
    /// reading.
    mod num_reference {
        use super::super::{Big, Extended};

        fn halve(number: &mut Big) {
            let mut carry = 0;
            for word in number.0.iter_mut().rev() {
                (*word, carry) = (*word >> 1 | carry << 63, *word & 1);
            }
        }

        fn subtract(from: &mut Big, number: &Big) {
            let mut borrow = false;
            for (at, word) in from.0.iter_mut().enumerate() {
                let other = number.0.get(at).copied().unwrap_or(0);
                let (less, first) = word.overflowing_sub(other);
                let (less, second) = less.overflowing_sub(u64::from(borrow));
                (*word, borrow) = (less, first || second);
            }
        }

        fn bits(number: &Big) -> i64 {
            let top = number.0.iter().rposition(|word| *word != 0);
            top.map_or(0, |at| 64 * at as i64 + 64 - i64::from(number.0[at].leading_zeros()))
        }

        /// Rounds `digits * 10^exponent` to a 64-bit mantissa, to nearest with ties to even.
        pub(super) fn rounded_by_division(digits: &[u8], exponent: i64) -> Option<Extended> {
            let (mut above, mut below) = (Big::from_digits(digits), Big::from_u128(1));
            let tens = if exponent < 0 { &mut below } else { &mut above };
            (0..exponent.unsigned_abs()).for_each(|_| tens.multiply_add(10, 0));
            // A 100-bit quotient plus a sticky bit for the remainder is enough for rounding.
            let shift = 100 - (bits(&above) - bits(&below));
            let larger = if shift > 0 { &mut above } else { &mut below };
            larger.shift_left(shift.unsigned_abs() as usize);
            below.shift_left(102);
            let mut quotient = 0_u128;
            for _ in 0..=102 {
                quotient <<= 1;
                if above.compare(&below).is_ge() {
                    subtract(&mut above, &below);
                    quotient |= 1;
                }
                halve(&mut below);
            }
            let left = above.0.iter().any(|word| *word != 0);
            Extended::rounded(quotient << 1 | u128::from(left), -shift - 1)
                .filter(|number| number.mantissa != 0)
        }
    }

    proptest! {
        #[test]
        fn numbers_are_rounded_like_by_long_division(
            digits in prop::collection::vec(0_u8..10, 1..90),
            exponent in prop_oneof![-60_i64..60, -5_100_i64..5_000],
        ) {
            prop_assume!(digits[0] != 0);
            let expected = rounded_by_division(&digits, exponent);
            prop_assert_eq!(Extended::from_decimal(&digits, exponent), expected);
        }

        #[test]
        fn the_middle_between_two_numbers_is_rounded_to_even(
            mantissa in 1_u64 << 63.., exponent in -200_i64..200, beside in -1_i8..=1,
        ) {
            // The exact midpoint above `mantissa`, optionally offset by a tiny amount.
            let odd = Decimal::of(mantissa).times(&Decimal::of(2)).plus_one();
            let (base, power) = (if exponent < 0 { 5 } else { 2 }, exponent.unsigned_abs());
            let middle = odd.times(&Decimal::power(base, power)).to_string();
            let mut digits: Vec<u8> = middle.bytes().map(|digit| digit - b'0').collect();
            let mut ten = exponent.min(0);
            if beside != 0 {
                digits.extend([0; 50]);
                ten -= 50;
                if beside > 0 {
                    *digits.last_mut().unwrap() = 1;
                } else {
                    let last = digits.iter().rposition(|digit| *digit != 0).unwrap();
                    digits[last] -= 1;
                    digits[last + 1..].fill(9);
                }
            }
            let up = beside > 0 || (beside == 0 && mantissa & 1 == 1);
            let bits = u128::from(mantissa) + u128::from(up);
            let expected = Extended::rounded(bits, exponent + 1);
            prop_assert_eq!(Extended::from_decimal(&digits, ten), expected);
        }

        #[test]
        fn hexadecimal_numbers_are_written_with_all_digits(bits: u64, exponent in -900_i64..900) {
            let text = format!("0x{bits:x}p{exponent}");
            let Summand::Finite(text) = Summand::of(text.as_bytes()) else { panic!("{text}") };
            prop_assert_eq!(Extended::parse(&text), Extended::rounded(bits.into(), exponent));
        }
    }

    impl Decimal {
        fn plus_one(mut self) -> Self {
            for group in &mut self.0 {
                *group += 1;
                if *group < GROUP as u32 {
                    return self;
                }
                *group = 0;
            }
            self.0.push(1);
            self
        }
    }

    #[test]
    fn summands_are_known_before_they_are_logged() {
        let finite = |text: &'static str| Summand::Finite(Cow::Borrowed(text.as_bytes()));
        for (text, expected) in [
            ("1.5", Summand::AsWritten),
            ("-1e4932", Summand::AsWritten),
            ("1e4933", Summand::None),
            ("1e11990", Summand::None),
            ("1e-11990", Summand::None),
            ("0x10", finite("16")),
            ("-0x1.8P-1", finite("-75e-2")),
            ("0x", Summand::None),
            ("0x1g", Summand::None),
            ("inf", Summand::Infinite),
            ("-Infinity", Summand::Infinite),
            ("nan", Summand::None),
            ("", Summand::None),
        ] {
            assert_eq!(Summand::of(text.as_bytes()), expected, "{text}");
        }
    }
}
