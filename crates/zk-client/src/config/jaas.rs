//! JAAS login configurations, in which Apache ZooKeeper stores the SASL DIGEST-MD5 users.

use std::collections::BTreeMap;

use streamkeeper_kerberos::jaas::Module;
use streamkeeper_tls::Secret;

/// Returns the users and passwords that the modules' `user_<name>` options define.
pub fn users(modules: &[Module]) -> BTreeMap<String, Secret> {
    let options = modules.iter().flat_map(|module| &module.options);
    options
        .filter_map(|(key, value)| Some((key.strip_prefix("user_")?.to_owned(), Secret(value.clone()))))
        .collect()
}

#[cfg(test)]
mod tests {
    use streamkeeper_kerberos::jaas::{parse, parse_module};

    use super::*;

    #[test]
    fn users_are_read_from_the_digest_module_options() {
        let sections = parse(
            "// a comment\nServer {\n  org.apache.zookeeper.server.auth.DigestLoginModule required /* a\nb */\n  \
             user_super=\"adminsecret\"\n  user_bob='b\\'ob';\n};\nClient { x.Y required username=\"bob\" password=p; };\n",
        )
        .unwrap();
        assert_eq!(sections.keys().collect::<Vec<_>>(), ["Client", "Server"]);
        let users = users(&sections["Server"]);
        assert_eq!(users["super"].0, "adminsecret");
        assert_eq!(users["bob"].0, "b'ob");
        assert_eq!(sections["Client"][0].options["password"], "p");
        let module = parse_module("a.DigestLoginModule required user_x=\"pw\";").unwrap();
        assert_eq!(super::users(&[module])["x"].0, "pw");
    }
}
