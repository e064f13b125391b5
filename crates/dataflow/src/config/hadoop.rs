//! Declares the keys of HDFS and Kerberos. They configure a process, never a job.

use streamkeeper_files::settings::HADOOP_CONF_DIR;
use streamkeeper_kerberos::settings::{CONTEXTS, KEYTAB, KRB5_CONF, PRINCIPAL, USE_TICKET_CACHE};

use super::setting::{Kind, Setting, setting};

/// The settings of HDFS and Kerberos.
pub const SETTINGS: &[Setting] = &[
    setting(
        HADOOP_CONF_DIR[0],
        Kind::Text,
        "",
        "the directory with `core-site.xml` and `hdfs-site.xml`, unless `HADOOP_CONF_DIR` is set",
    )
    .or_by(&[HADOOP_CONF_DIR[1]])
    .otherwise("`$HADOOP_HOME/etc/hadoop`"),
    setting(KEYTAB[0], Kind::Text, "", "the keytab with which the process logs in").or_by(&[KEYTAB[1]]),
    setting(PRINCIPAL[0], Kind::Text, "", "the principal of the keytab").or_by(&[PRINCIPAL[1]]),
    setting(USE_TICKET_CACHE, Kind::Boolean, "true", "without a keytab, use the tickets from `kinit`"),
    setting(
        CONTEXTS,
        Kind::Text,
        "",
        "the JAAS sections that get these credentials: `Client` for ZooKeeper, `KafkaClient` for Kafka",
    ),
    setting(KRB5_CONF[0], Kind::Text, "", "the path of `krb5.conf`")
        .or_by(&[KRB5_CONF[1]])
        .otherwise("`KRB5_CONFIG`, else `/etc/krb5.conf`"),
    setting("security.kerberos.relogin.period", Kind::Text, "", "no effect: tickets are renewed on demand"),
];
