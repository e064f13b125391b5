use super::*;

fn sample(name: &str, text: &str) -> Sample {
    Sample { name: name.into(), bytes: text.into(), is_whole_file: true, ..Sample::default() }
}

/// Describes the inferred table: its options, then its columns.
fn describe(files: &[(&str, &str)]) -> String {
    let samples: Vec<Sample> = files.iter().map(|(name, text)| sample(name, text)).collect();
    match infer(&samples, &UserOptions::default(), 0) {
        Ok(inferred) => {
            let options: Vec<String> = inferred
                .options
                .iter()
                .filter(|(key, value)| !(*key == "csv.null-literal" && value.is_empty()))
                .map(|(key, value)| format!("{}={value}", key.rsplit('.').next().unwrap_or(key)))
                .collect();
            let columns: Vec<String> =
                inferred.columns.iter().map(|c| format!("{} {}", c.name, c.data_type)).collect();
            format!("{} | {}", options.join(" "), columns.join(", "))
        }
        Err(reason) => format!("error: {reason}"),
    }
}

#[test]
fn csv_dialect_header_and_types_are_inferred() {
    for (name, text, expected) in [
        (
            "orders.csv",
            "id,customer,amount,at\n1,Ann,9.5,2024-01-01 10:00:00\n2,,20,2024-01-02 00:00:00\n",
            "format=csv ignore-first-line=true | id BIGINT, customer STRING, amount DOUBLE, at TIMESTAMP(3)",
        ),
        ("no header.csv", "1,Ann\n2,Bob\n", "format=csv | column0 BIGINT, column1 STRING"),
        (
            "texts.csv",
            "name,city\nAnn,Rome\nBob,Paris\n",
            "format=csv ignore-first-line=true | name STRING, city STRING",
        ),
        ("carriers.csv", "9E,Endeavor\nAA,American\n", "format=csv | column0 STRING, column1 STRING"),
        (
            "ids.csv",
            "id,zip\n12345678901234567890,00123\n",
            "format=csv ignore-first-line=true | id STRING, zip STRING",
        ),
        (
            "excel.csv",
            "Datum;Betrag;Name\r\n2024-01-01;1,50;\"a;b\"\r\n2024-01-02;2,00;c\r\n",
            "format=csv field-delimiter=; ignore-first-line=true decimal-separator=, | Datum DATE, Betrag DOUBLE, Name STRING",
        ),
        (
            "tabs.tsv",
            "a\tb\n1\tx, y\n",
            "format=csv field-delimiter=\\t ignore-first-line=true | a BIGINT, b STRING",
        ),
        (
            "tabs.txt",
            "a\tb\n1\tx, y\n",
            "format=csv field-delimiter=\\t ignore-first-line=true | a BIGINT, b STRING",
        ),
        (
            "twice.csv",
            "a,a,,a_1\n1,2,3,\n",
            "format=csv ignore-first-line=true | a BIGINT, a_2 BIGINT, column2 BIGINT, a_1 STRING",
        ),
        (
            "first row unknown.csv",
            "1,N/A,x\n2,5,y\n",
            "format=csv missing-values=N/A | column0 BIGINT, column1 BIGINT, column2 STRING",
        ),
        ("one column.csv", "n\n1\n2\n", "format=csv ignore-first-line=true | n BIGINT"),
        ("DATA.CSV.GZ", "n,m\n1,2\n", "format=csv ignore-first-line=true | n BIGINT, m BIGINT"),
        ("app.log", "started, at last\nwhat now\n", "format=raw | line STRING"),
        ("empty.csv", "", "error: its first record is longer than the sample"),
    ] {
        assert_eq!(describe(&[(name, text)]), expected, "{name}");
    }
}

#[test]
fn json_schema_includes_the_fields_of_all_records() {
    for (name, text, expected) in [
        (
            "log.json",
            "{\"at\": \"2024-01-01T10:00:00Z\", \"n\": 1, \"ok\": true}\n\n{\"n\": 2.5, \"more\": null, \"at\": null}",
            "format=json standard=ISO-8601 | at TIMESTAMP_LTZ(3), n DOUBLE, ok BOOLEAN, more STRING",
        ),
        (
            "nested.jsonl",
            "{\"user\": {\"id\": 7, \"tags\": [\"a\"]}, \"x\": [{\"y\": 1}], \"mixed\": 1}\n{\"mixed\": \"a\"}\n",
            "format=json | user ROW<`id` BIGINT, `tags` ARRAY<STRING>>, x ARRAY<ROW<`y` BIGINT>>, mixed STRING",
        ),
        ("big", "{\"id\": 12345678901234567890}\n", "format=json | id STRING"),
        ("array.json", "[{\"a\": 1}, {\"b\": \"2024-01-01\"}]\n", "format=json | a BIGINT, b DATE"),
        ("lines.json", "[\n{\"a\": 1},\n{\"a\": 2}\n]\n", "format=json | a BIGINT"),
    ] {
        assert_eq!(describe(&[(name, text)]), expected, "{name}");
    }
    assert_eq!(describe(&[("a.json", "{\n  \"a\": 1\n}\n")]), "format=json multi-line=true | a BIGINT");
    let wrong = describe(&[("a.json", "{\"a\": 1}\n{\"a\": }\n")]);
    assert!(wrong.starts_with("error: a.json, line 2: "), "{wrong}");
}

#[test]
fn csv_exports_of_office_programs_are_inferred() {
    const BY_NAME: &str = "format=csv field-delimiter=; columns-by-name=true";
    for (name, text, expected) in [
        (
            "title above, total below",
            "Umsatz 2025;;\n;;\nid;Ort;Betrag\n1;Rom;1.234,50 €\n2;Ulm;0,50 €\n\nSumme;;1.235,00 €\n",
            "{BY_NAME} decimal-separator=, | id BIGINT, Ort STRING, Betrag DOUBLE",
        ),
        (
            "units below the header, totals without a name",
            "Ort;Zeit;Druck\n;s;hPa\nUlm;1;1.013,5\nRom;2;1.000\n;;2.013,5\n",
            "{BY_NAME} decimal-separator=, | Ort STRING, Zeit BIGINT, Druck DOUBLE",
        ),
        ("a hint for Excel", "sep=;\r\nid;n\r\n1;3\r\n", "{BY_NAME} | id BIGINT, n BIGINT"),
        ("an empty line", "id;n\n1;3\n\n2;4\n", "{BY_NAME} | id BIGINT, n BIGINT"),
        (
            "a delimiter at the end",
            "id;n;\n1;3;\n2;4;\n",
            "format=csv field-delimiter=; ignore-first-line=true | id BIGINT, n BIGINT",
        ),
        (
            "days first",
            "am;um\n31.12.2025;1.2.2025 10:30\n",
            "format=csv field-delimiter=; ignore-first-line=true date-order=DMY | am DATE, um TIMESTAMP(3)",
        ),
        (
            "one clear date speaks for all",
            "a,b\n01/02/2025,12/31/2025\n",
            "format=csv ignore-first-line=true date-order=MDY | a DATE, b DATE",
        ),
        ("unclear dates", "a,n\n01/02/2025,1\n", "format=csv ignore-first-line=true | a STRING, n BIGINT"),
        (
            "times of programs",
            "at,n\n2025-01-01T10:00:00+01:00,1\n",
            "format=csv ignore-first-line=true date-order=YMD | at TIMESTAMP_LTZ(3), n BIGINT",
        ),
        (
            "thousands in quotes",
            "city,people\nRome,\"2,746,984\"\nUlm,\"128,928\"\n",
            "format=csv ignore-first-line=true decimal-separator=. | city STRING, people BIGINT",
        ),
        (
            "decimal commas alone do not divide",
            "k;a;b;c\nx;1,5;2,5;3,5\ny;1,5;2,5;3,5\n",
            "format=csv field-delimiter=; ignore-first-line=true decimal-separator=, | k STRING, a DOUBLE, b DOUBLE, c DOUBLE",
        ),
        (
            "blanks behind delimiters",
            "id, name, at\n1, \"Lee, Ann\", 2025-01-01\n",
            "format=csv trim-blanks=true ignore-first-line=true | id BIGINT, name STRING, at DATE",
        ),
        (
            "numbers with other separators are not mixed",
            "Pos;Preis;Summe\n1.1;1,50;-\n1.20;2,50;3,00\n",
            "format=csv field-delimiter=; ignore-first-line=true decimal-separator=, missing-values=- | Pos STRING, Preis DOUBLE, Summe DOUBLE",
        ),
        (
            "a column of another program",
            "Ort;Breite;Preis;Summe\nUlm;48.40;1,50 €;2,5\nRom;41.89;1.002,50 €;3\n",
            "format=csv field-delimiter=; ignore-first-line=true decimal-separator=, except=Breite | Ort STRING, Breite DOUBLE, Preis DOUBLE, Summe DOUBLE",
        ),
        (
            "a row with an id alone",
            "1;a;3\n2;;\n3;b;4\n",
            "format=csv field-delimiter=; | column0 BIGINT, column1 STRING, column2 BIGINT",
        ),
    ] {
        let expected = expected.replace("{BY_NAME}", BY_NAME);
        assert_eq!(describe(&[("a.csv", text)]), expected, "{name}");
    }
    let log =
        "1.2.3.4 - - [20/Dec/2025:00:00:01 +0100] \"GET / HTTP/1.1\" 200 5 \"-\" \"A (X; Y; Z)\"\n".repeat(3);
    assert_eq!(describe(&[("access", log.as_str())]), "format=raw | line STRING");
}

/// Reads a file with its inferred table, and returns the rows and the remarks.
fn read_with_inferred_table(text: &str) -> (String, String) {
    let inferred = infer(&[sample("a.csv", text)], &UserOptions::default(), 0).unwrap();
    let user_options = inferred.options.into_iter().map(|(key, value)| (key.to_owned(), value)).collect();
    let format =
        crate::format::Format::Csv(UserOptions::new(&user_options).unwrap().csv.unwrap()).exact(false);
    let all: Vec<usize> = (0..inferred.columns.len()).collect();
    let mut decoder = format.decoder(&inferred.columns, &all);
    decoder.start_file();
    decoder.decode(text.as_bytes(), true, usize::MAX, 100).map_err(|error| error.reason).unwrap();
    let parse_warnings = decoder.take_doubts().into_iter().map(|(_, warning)| warning.reason).collect();
    let messages: Vec<String> = [inferred.remarks, inferred.warnings, parse_warnings].concat();
    let mut out = Vec::new();
    crate::print::print_batch(&decoder.finish().unwrap(), all.len(), b"", &mut out).unwrap();
    (String::from_utf8(out).unwrap().replace("+I", "").replace('\n', ""), messages.join(". "))
}

#[test]
fn titles_and_footers_of_a_headerless_file_are_skipped() {
    let rows = "1,a,3\n2,b,4\n3,c,5\n";
    for (above, below) in [
        ("sep=,\r\n", ""),
        ("Sales of May,,\n,,\n", ""),
        ("# Exported: 2025-10-17\n# Source: a till\n", ""),
        ("```csv\n", "```\n"),
        ("", "Total,,12\n"),
    ] {
        assert_eq!(
            read_with_inferred_table(&format!("{above}{rows}{below}")).0,
            "[1, a, 3][2, b, 4][3, c, 5]",
            "{above}{below}"
        );
    }
    assert_eq!(
        read_with_inferred_table("sep=,\n9E,,\n9F,1,2\n9G,3,4\n").0,
        "[9E, null, null][9F, 1, 2][9G, 3, 4]"
    );
}

#[test]
fn numbers_in_a_different_notation_are_parsed_per_column_or_reported() {
    let (rows, remarks) = read_with_inferred_table("a;b;c\n1.5;1,50 €;2.25\n1.234;1.234,00 €;3.5\n");
    assert_eq!((rows.as_str(), remarks.as_str()), ("[1.5, 1.5, 2.25][1.234, 1234.0, 3.5]", ""));
    let (rows, remarks) = read_with_inferred_table("a;b\n1,005;1,50\n");
    assert!(
        rows == "[1.005, 1.5]" && remarks.contains("'csv.decimal-separator.except' = 'a'"),
        "{rows} {remarks}"
    );
    let (rows, remarks) = read_with_inferred_table("Pos;b;c\n1.1;1,5;1,5\n1.10;2,5;2,5\n");
    assert!(rows.contains("[1.10, ") && remarks.contains("`Pos` stays text"), "{rows} {remarks}");
}

#[test]
fn invisible_whitespace_is_preserved_and_reported() {
    let (rows, remarks) = read_with_inferred_table("name;n\nUlm;1\nUlm ;2\n");
    assert!(
        rows == "[Ulm, 1][Ulm , 2]" && remarks.starts_with("'Ulm ' in `name` has leading or trailing"),
        "{remarks}"
    );
    let (rows, remarks) = read_with_inferred_table("name;n\nNew\u{a0}York;1\n");
    assert!(
        rows == "[New\u{a0}York, 1]" && remarks.starts_with("'New York' has a non-breaking space"),
        "{remarks}"
    );
    assert_eq!(read_with_inferred_table("a;b;c\n1\u{a0}234,5;5,5\u{a0}€;EUR\u{a0}5\n").1, "");
}

#[test]
fn ambiguous_input_is_read_with_a_warning() {
    for (text, rows, warning) in [
        (
            "k,n\nNA,2\nb,NA\nc,#DIV/0!\nd,\n",
            "[NA, 2][b, null][c, null][d, null]",
            "'NA', '#DIV/0!' in `n` are",
        ),
        ("k,n\na,true\nb,n/a\n", "[a, true][b, null]", "'n/a' in `n` is read as NULL"),
        ("k,n\na,1\nb,tbd\nc,3\n", "[a, 1][b, tbd][c, 3]", "`n` is a STRING and compares as text"),
        ("land,2022,2023\nFR,1,2\nDE,3,4\n", "[FR, 1, 2][DE, 3, 4]", "years as column names"),
        ("land,n\nFR,1.5\nDE,3.5\nTotal,5.0\n", "[FR, 1.5][DE, 3.5]", "such as 'Total,5.0'"),
        ("k,n\na,100\nb,150\nTotal,260\n", "[a, 100][b, 150][Total, 260]", "is not the sum"),
        ("Sales,\nk,n\na,1\n", "[a, 1]", "above the table are skipped, such as 'Sales,'"),
        ("n,t\n1,\"a \\\"b\\\" C:\\data\"\n", "[1, a \"b\" C:\\data]", "quotes are escaped"),
    ] {
        let (found, messages) = read_with_inferred_table(text);
        assert!(found == rows && messages.contains(warning), "{text}: {found}: {messages}");
    }
}

#[test]
fn unambiguous_input_is_read_without_a_warning() {
    for (text, rows) in [
        ("Ann,1980,2001\nBob,1975,1999\n", "[Ann, 1980, 2001][Bob, 1975, 1999]"),
        ("Ann,2000\nBob,3500\n", "[Ann, 2000][Bob, 3500]"),
        ("id\ttitle\n1\t\"Blue\" in winter\n2\t\"x\"\n", "[1, \"Blue\" in winter][2, \"x\"]"),
        ("id\ttitle\n1\t\"Blue\n2\t12\"\n", "[1, \"Blue][2, 12\"]"),
        ("id\ttitle\n1\t\"two\nlines\"\n", "[1, twolines]"),
        ("k,t\na,0001-01-01 00:00:01.0000000\n", "[a, 0001-01-01T00:00:01]"),
        ("k,t\na,9999-12-31 23:59:59.9999999\n", "[a, 9999-12-31 23:59:59.9999999]"),
    ] {
        assert_eq!(read_with_inferred_table(text), (rows.to_owned(), String::new()), "{text}");
    }
}

#[test]
fn files_with_different_columns_are_merged_into_one_table() {
    let files =
        [("1.csv", "a,b\n1,x\n"), ("2.csv", "c,b,a\n2.5,y,2\n"), ("3.csv", "Title,,\na,b,c\n3,z,1\n")];
    assert_eq!(describe(&files), "format=csv columns-by-name=true | a BIGINT, b STRING, c DOUBLE");
}

#[test]
fn user_options_override_inference() {
    let inferred_with = |text: &str, user_options: &[(&str, &str)]| {
        let user_options =
            user_options.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let inferred = infer(&[sample("a.csv", text)], &UserOptions::new(&user_options).unwrap(), 0).unwrap();
        let columns: Vec<String> =
            inferred.columns.iter().map(|c| format!("{} {}", c.name, c.data_type)).collect();
        (columns.join(", "), inferred.warnings.len())
    };

    let unclear = "a,n\n01/02/2025,1\n";
    assert_eq!(
        inferred_with(unclear, &[]),
        ("a STRING, n BIGINT".into(), 1),
        "an ambiguous date causes one warning"
    );
    assert_eq!(inferred_with(unclear, &[("csv.date-order", "DMY")]), ("a DATE, n BIGINT".into(), 0));
    assert_eq!(
        inferred_with("a b\n1 2\n", &[("csv.field-delimiter", " ")]),
        ("a BIGINT, b BIGINT".into(), 0)
    );

    for ambiguous in ["a;b\nx;1,234\n", "a;b\nx;1.234\n", "a\tb\nx\t1,234\n"] {
        let error = describe(&[("a.csv", ambiguous)]);
        assert!(error.contains("may have a decimal or a thousands separator"), "{error}");
    }
    let chosen = |separator| inferred_with("a;b\nx;1,234\n", &[("csv.decimal-separator", separator)]).0;
    assert_eq!([chosen(","), chosen(".")], ["a STRING, b DOUBLE", "a STRING, b BIGINT"]);

    let marked = "a,b\n2,NA\nNA,x\n";
    assert_eq!(inferred_with(marked, &[("csv.null-literal", "NA")]), ("a BIGINT, b STRING".into(), 0));
    assert_eq!(inferred_with(marked, &[("csv.missing-values", "")]), ("a STRING, b STRING".into(), 0));
    assert_eq!(inferred_with("a,b\n1,2\n", &[("format", "raw")]), ("line STRING".into(), 0));
    assert!(inferred_with("", &[("format", "nginx")]).0.starts_with("address STRING"));
}

#[test]
fn files_of_one_table_must_have_the_same_format() {
    let header = ("1.csv", "a,b\n1,2\n");
    assert_eq!(
        describe(&[header, ("2.csv", "a,b\nx,2.5\n")]),
        "format=csv ignore-first-line=true | a STRING, b DOUBLE"
    );
    let other = describe(&[header, ("2.csv", "1,2\n")]);
    assert!(other.contains("2.csv does not begin with the same"), "{other}");
    let mixed = describe(&[header, ("2.json", "{\"a\": 1}\n")]);
    assert!(mixed.contains("1.csv and 2.json are of different formats"), "{mixed}");
    assert!(describe(&[("a.bin", "a\0")]).contains("a.bin is not a text file"));
}

#[test]
fn lossy_conversion_to_an_inferred_type_is_an_error() {
    use streamkeeper_types::schema::TypeKind;

    use crate::csv::CsvOptions;
    use crate::format::Format;
    use crate::json::JsonOptions;

    let decoded = |format: &Format, kind: &TypeKind, text: &str| {
        let columns = [Field::new("x", kind.clone().into()), Field::new("y", TypeKind::BigInt.into())];
        format.decoder(&columns, &[0, 1]).decode(text.as_bytes(), true, usize::MAX, 10).is_ok()
    };

    let csv = Format::Csv(CsvOptions::default());
    let json = Format::Json(JsonOptions::default());
    for (kind, text) in [
        (TypeKind::BigInt, "007"),
        (TypeKind::Boolean, "yes"),
        (TypeKind::Double, "12345678901234567890"),
        (TypeKind::Timestamp(3), "2024-01-01 10:00:00.1234"),
    ] {
        let line = format!("{text},1\n");
        assert!(decoded(&csv, &kind, &line), "declared: {text}");
        assert!(!decoded(&csv.clone().exact(false), &kind, &line), "{text}");
    }

    let line = "{\"x\": 1.5, \"y\": 1}\n";
    assert!(!decoded(&json, &TypeKind::BigInt, line));
    assert!(!decoded(&json.clone().exact(false), &TypeKind::BigInt, line));
}
