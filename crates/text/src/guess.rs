//! Guesses the charset of a text, and whether the guess is reliable.
//!
//! `chardetng` is trained on prose. A table repeats a few short words, on which it mistakes East Asian text for
//! other scripts. So each East Asian charset is also scored by the frequent characters that it yields.

use std::collections::BTreeSet;

use chardetng::{EncodingDetector, Iso2022JpDetection, Utf8Detection};
use encoding_rs::{BIG5, EUC_JP, EUC_KR, Encoding, GBK, SHIFT_JIS, WINDOWS_1251, WINDOWS_1252};

use crate::charset::{Charset, is_utf8};
use crate::frequent;

/// Maximum total size of the distinct words that are scored.
const MAX_SAMPLE_BYTES: usize = 8 << 10;
/// Exports cut fields at a byte limit, so one invalid sequence is tolerated per this many distinct letters.
const MIN_LETTERS_PER_ERROR: usize = 16;
/// The lead in frequent characters with which an East Asian charset is certain.
const MIN_CERTAIN_LEAD: usize = 4;
/// The number of distinct non-ASCII bytes with which `chardetng` is reliable for an alphabet.
const MIN_CERTAIN_LETTERS: usize = 16;

/// The most likely charset of a text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CharsetGuess {
    pub charset: Charset,
    /// Whether the text has enough evidence to rule other charsets out.
    pub is_certain: bool,
}

impl CharsetGuess {
    /// Guesses the charset of a text. A truncated last character is ignored.
    pub fn of(text: &[u8]) -> Self {
        if is_utf8(text) {
            return Self { charset: Charset::UTF_8, is_certain: !may_be_gbk(text) };
        }

        let detected = detect_in_prose(text);
        let sample = Sample::of(text);
        let mut scores = sample.scores();
        scores.sort_by_key(|score| (std::cmp::Reverse(score.frequent), score.encoding != detected));

        if let Some(best) = scores.first()
            && (best.encoding == detected || sample.is_convincing(best))
        {
            let lead = best.frequent - scores.get(1).map_or(0, |second| second.frequent);
            return Self { charset: Charset::new(best.encoding), is_certain: lead >= MIN_CERTAIN_LEAD };
        }

        // Windows-1252 is also the result when no charset is plausible. Cyrillic is the likeliest other alphabet.
        if detected == WINDOWS_1252 && !sample.may_be_latin() {
            return Self { charset: Charset::new(WINDOWS_1251), is_certain: false };
        }

        // A single character of Shift_JIS or Big5 can look like a sign and a Latin letter.
        let is_plausible = |score: &Score| sample.is_paired || score.frequent > 0 && !score.has_latin;
        let may_be_east_asian = !detected.is_single_byte() || scores.iter().any(is_plausible);
        let has_evidence = detected == WINDOWS_1252 || sample.distinct_high_bytes() >= MIN_CERTAIN_LETTERS;
        Self { charset: Charset::new(detected), is_certain: has_evidence && !may_be_east_asian }
    }
}

fn detect_in_prose(text: &[u8]) -> &'static Encoding {
    let mut detector = EncodingDetector::new(Iso2022JpDetection::Deny);
    // ASCII lines carry no information about the encoding.
    for line in text.split_inclusive(|byte| *byte == b'\n').filter(|line| !line.is_ascii()) {
        detector.feed(line, false);
    }
    detector.guess(None, Utf8Detection::Deny)
}

/// Whether valid UTF-8 has only rare letters that are frequent characters in GBK: `Ԫ` has the bytes of `元`.
fn may_be_gbk(text: &[u8]) -> bool {
    let text = &text[Encoding::ascii_valid_up_to(text)..];
    let text = &text[..text.len().min(MAX_SAMPLE_BYTES)];
    let text = &text[..Encoding::utf8_valid_up_to(text)];
    let is_rare = |c: char| matches!(c, '\u{180}'..'\u{370}' | '\u{460}'..'\u{530}');
    let is_frequent = |c: char| frequent::SIMPLIFIED_CHINESE.contains(c);
    !text.is_empty()
        && String::from_utf8_lossy(text).chars().all(|c| c.is_ascii() || is_rare(c))
        && GBK.decode_without_bom_handling(text).0.chars().all(|c| c.is_ascii() || is_frequent(c))
}

/// The distinct letters that a charset yields for a sample, and how many of them are frequent.
struct Score {
    encoding: &'static Encoding,
    letters: usize,
    frequent: usize,
    has_latin: bool,
}

/// The distinct non-ASCII words of a text.
struct Sample {
    /// The words, separated by spaces.
    words: Vec<u8>,
    /// Whether all non-ASCII bytes come in pairs, and some word has no Latin letter.
    is_paired: bool,
}

impl Sample {
    fn of(text: &[u8]) -> Self {
        let mut all_words = text.split(|byte| Charset::is_boundary(*byte));
        if text.len() > MAX_SAMPLE_BYTES {
            // The last word may end within a character.
            all_words.next_back();
        }

        let mut seen = BTreeSet::new();
        let mut words = Vec::new();
        for word in all_words.filter(|word| !word.is_ascii()) {
            if seen.insert(word) {
                words.extend_from_slice(word);
                words.push(b' ');
            }
            if words.len() > MAX_SAMPLE_BYTES {
                break;
            }
        }

        let is_paired = words.split(u8::is_ascii).all(|run| run.len().is_multiple_of(2))
            && seen.iter().any(|word| !word.iter().any(u8::is_ascii_alphabetic));
        Self { words, is_paired }
    }

    /// Whether most non-ASCII bytes are in short runs, as accented letters are.
    fn may_be_latin(&self) -> bool {
        let runs = || self.words.split(u8::is_ascii);
        let is_word = |run: &&[u8]| run.iter().filter(|byte| **byte >= 0xc0).count() > 3;
        runs().filter(is_word).flatten().count() * 2 <= runs().flatten().count()
    }

    fn distinct_high_bytes(&self) -> usize {
        self.words.iter().filter(|byte| !byte.is_ascii()).collect::<BTreeSet<_>>().len()
    }

    /// The scores of the East Asian charsets in which the sample is valid, or nearly so.
    fn scores(&self) -> Vec<Score> {
        let candidates = [
            (GBK, frequent::SIMPLIFIED_CHINESE),
            (SHIFT_JIS, frequent::JAPANESE),
            (EUC_KR, frequent::KOREAN),
            (BIG5, frequent::TRADITIONAL_CHINESE),
            (EUC_JP, frequent::JAPANESE),
        ];
        candidates.into_iter().filter_map(|(encoding, frequent)| self.score(encoding, frequent)).collect()
    }

    fn score(&self, encoding: &'static Encoding, frequent: &str) -> Option<Score> {
        let (text, _) = encoding.decode_without_bom_handling(&self.words);
        let is_punctuation = |c: char| matches!(c, '\u{3000}'..'\u{3020}' | '！'..='～');
        let letters: BTreeSet<char> = text.chars().filter(|c| !c.is_ascii() && !is_punctuation(*c)).collect();
        if text.matches(char::REPLACEMENT_CHARACTER).count() * MIN_LETTERS_PER_ERROR > letters.len() {
            return None;
        }

        let has_kana = encoding == SHIFT_JIS || encoding == EUC_JP;
        let has_narrow_kana = has_kana && !self.is_paired && is_narrow_katakana(&text);
        let is_frequent = |letter: &&char| match **letter {
            'ぁ'..='ー' => has_kana,
            'ｦ'..='ﾟ' => has_narrow_kana,
            letter => frequent.contains(letter),
        };
        let has_latin = text.contains(|c: char| c.is_ascii_alphabetic());
        Some(Score {
            encoding,
            has_latin,
            letters: letters.len(),
            frequent: letters.iter().filter(is_frequent).count(),
        })
    }

    /// Whether a score is too high for chance, so that it overrules `chardetng`.
    fn is_convincing(&self, score: &Score) -> bool {
        // The second byte of a Big5 or Shift_JIS character can be ASCII, so such text is not paired.
        if self.is_paired || !score.has_latin && score.frequent >= 2 {
            return score.frequent > 0 && score.frequent * 3 >= score.letters;
        }
        score.frequent >= 2 && score.frequent * 2 > score.letters
    }
}

/// Whether a text has real half-width katakana, as Japanese banks write names. Most bytes are such a letter in
/// Shift_JIS, but only real text has its voicing marks after the letters that take one.
fn is_narrow_katakana(text: &str) -> bool {
    let mut marked =
        text.chars().zip(text.chars().skip(1)).filter(|(_, next)| matches!(next, 'ﾞ' | 'ﾟ')).peekable();
    marked.peek().is_some()
        && marked.all(|(letter, _)| matches!(letter, 'ｳ' | 'ｶ'..='ﾄ' | 'ﾊ'..='ﾎ'))
        && text.contains(|letter| matches!(letter, 'ｱ'..='ｿ'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_tables_are_guessed_correctly_or_flagged_as_uncertain() {
        let japanese = "氏名 性別 男 女 金額 日付 東京 大阪 りんご コーヒー 残高 佐藤 振込 冷蔵庫 ﾔﾏﾀﾞ 北海道";
        let languages = [
            ("GBK", "编号 性别 男 女 金额 北京 上海 张三 苹果 已完成 部门 冰箱 乌鲁木齐 是 否 颜色"),
            ("Big5", "編號 性別 男 女 金額 台北 高雄 陳大文 蘋果 已完成 部門 冰箱 花蓮 是 否 顏色"),
            ("Shift_JIS", japanese),
            ("EUC-JP", japanese),
            ("EUC-KR", "번호 성별 남 여 금액 서울 부산 김철수 사과 완료 부서 냉장고 잔액 예 아니오 색상"),
            ("windows-1251", "Имя Город Москва Иван Анна Да Нет Цена Сумма Дата Казань Товар"),
            ("windows-1252", "Müller Größe Straße José São Genève año ação Köln café Zürich août"),
        ];
        for (name, words) in languages {
            let charset = Charset::named(name).unwrap();
            let words: Vec<&str> = words.split(' ').collect();
            for count in 1..=8 {
                for chosen in words.windows(count) {
                    let text = format!("1,{}\n", chosen.join(",")).repeat(3);
                    let bytes = charset.0.encode(&text).0;
                    let guess = CharsetGuess::of(&bytes);
                    let is_correct = guess.charset.0.decode(&bytes).0 == text;
                    let is_flagged = !guess.is_certain || guess.charset == Charset::UTF_8;
                    assert!(is_correct || count < 4 && is_flagged, "{name} {chosen:?}: {guess:?}");
                }
            }
        }
    }

    #[test]
    fn field_that_is_cut_within_a_character_does_not_change_the_guess() {
        let mut bytes = GBK.encode("交易时间,商品说明,金额,付款方式,订单号,备注\n北京").0.into_owned();
        bytes.pop();
        bytes.extend(b",1\n");
        assert_eq!(CharsetGuess::of(&bytes).charset.name(), "GBK");
    }

    #[test]
    fn gbk_that_is_also_valid_utf8_is_uncertain() {
        assert!(!CharsetGuess::of(b"5,\xd4\xaa\n").is_certain);
        assert!(CharsetGuess::of("5,Müller,元\n".as_bytes()).is_certain);
        assert!(CharsetGuess::of(b"5,x\n").is_certain);
    }
}
