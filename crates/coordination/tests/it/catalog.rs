//! Tests of the catalog store.

use streamkeeper_coordination::Error;
use streamkeeper_coordination::catalog::{CatalogObject, CatalogStore, Change, DatabaseContent, ObjectKind};
use streamkeeper_zookeeper::block_on;

use crate::{cluster, server};

fn table(statement: &str) -> CatalogObject {
    CatalogObject { kind: ObjectKind::Table, statement: statement.into(), details: serde_json::Value::Null }
}

#[test]
fn catalog_writes_are_conditional_on_the_version() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let catalog = CatalogStore::new(cluster(address).await);
        let other = CatalogStore::new(cluster(address).await);
        let mut seen = other.watch().await.unwrap();
        let created = table("CREATE TABLE t (a INT) WITH ('connector' = 'datagen')");
        catalog.create("db", "t", &created).await.unwrap();
        let exists = catalog.create("db", "t", &created).await.unwrap_err();
        assert!(matches!(exists, Error::ObjectExists { .. }), "{exists}");

        let view = CatalogObject { kind: ObjectKind::View, ..table("CREATE VIEW v AS SELECT a FROM t") };
        catalog.create("db", "v", &view).await.unwrap();
        let now = seen.wait_for(|catalog| catalog.objects().count() == 2).await.unwrap();
        assert_eq!(now.get("db", "v").unwrap().value, view);

        let changed = table("CREATE TABLE t (a INT, b INT) WITH ('connector' = 'datagen')");
        other.apply(&[object_change("t", Some(&changed), Some(0))]).await.unwrap();
        assert_eq!(other.get("db", "t").await.unwrap().unwrap().version, 1);
        let late = catalog.apply(&[object_change("t", Some(&created), Some(0))]).await.unwrap_err();
        assert!(matches!(late, Error::Changed { .. }), "{late}");

        let late = catalog.apply(&[object_change("t", None, Some(0))]).await.unwrap_err();
        assert!(matches!(late, Error::Changed { .. }), "{late}");
        catalog.apply(&[object_change("t", None, Some(1))]).await.unwrap();
        seen.wait_for(|catalog| catalog.objects().count() == 1).await.unwrap();
        assert_eq!(catalog.get("db", "t").await.unwrap(), None);

        assert!(catalog.create("..", "t", &created).await.is_err());
        let large = table(&"x".repeat(300_000));
        let error = catalog.create("db", "large", &large).await.unwrap_err();
        assert!(matches!(error, Error::InvalidDocument { .. }), "{error}");
    });
}

#[test]
fn corrupt_external_edit_leaves_the_last_valid_statement() {
    let keeper = server(None, None);
    let cluster = block_on(cluster(keeper.client_address().unwrap()));
    let catalog = CatalogStore::new(cluster.clone());
    block_on(async {
        let created = table("CREATE TABLE t (a INT)");
        catalog.create("db", "t", &created).await.unwrap();
        let mut seen = catalog.watch().await.unwrap();
        let path = cluster.layout().catalog_object("db", "t");
        cluster.zookeeper().set(&path, "CREATE TABLE t (a INT)", None).await.unwrap();
        let now = seen.wait_for(|catalog| catalog.problems().count() == 1).await.unwrap();
        assert_eq!(now.get("db", "t").unwrap().value, created);
    });
}

fn object_change(name: &str, content: Option<&CatalogObject>, version: Option<i32>) -> Change {
    Change::Object { database: "db".into(), object: name.into(), content: content.cloned(), version }
}

#[test]
fn catalog_changes_are_atomic() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let catalog = CatalogStore::new(cluster(address).await);
        let mut seen = catalog.watch().await.unwrap();
        let database = |content: Option<DatabaseContent>, version| Change::Database {
            database: "db".into(),
            content,
            version,
        };
        let commented = DatabaseContent { comment: Some("mine".into()), ..DatabaseContent::default() };
        let table_a = table("CREATE TABLE a (a INT)");
        let table_b = table("CREATE TABLE b (b INT)");
        let created = [
            database(Some(commented.clone()), None),
            object_change("a", Some(&table_a), None),
            object_change("b", Some(&table_b), None),
        ];
        catalog.apply(&created).await.unwrap();
        let now = seen.wait_for(|catalog| catalog.shows(&created)).await.unwrap();
        assert_eq!(now.databases().next().unwrap().1.value, commented);
        assert_eq!(now.as_ref(), &streamkeeper_coordination::catalog::Catalog::default().with(&created));

        let stale_changes =
            [object_change("c", Some(&table_a), None), object_change("a", Some(&table_b), Some(7))];
        let changed = catalog.apply(&stale_changes).await.unwrap_err();
        assert!(matches!(&changed, Error::Changed { path } if path.ends_with("db/a")), "{changed}");
        let taken = catalog
            .apply(&[object_change("d", Some(&table_a), None), object_change("b", Some(&table_a), None)])
            .await;
        assert!(matches!(taken, Err(Error::ObjectExists { object, .. }) if object == "b"));
        assert_eq!(catalog.get("db", "c").await.unwrap(), None);
        assert_eq!(catalog.get("db", "d").await.unwrap(), None);

        let full =
            catalog.apply(&[object_change("a", None, Some(0)), database(None, Some(0))]).await.unwrap_err();
        assert!(matches!(full, Error::Changed { .. }), "b is in it: {full}");
        catalog
            .apply(&[
                object_change("a", None, Some(0)),
                object_change("b", None, Some(0)),
                database(None, Some(0)),
            ])
            .await
            .unwrap();
        let now = seen.wait_for(|catalog| catalog.databases().count() == 0).await.unwrap();
        assert_eq!(now.objects().count(), 0);
    });
}

#[test]
fn first_tables_of_a_database_can_be_created_concurrently() {
    let keeper = server(None, None);
    block_on(async {
        let catalog = CatalogStore::new(cluster(keeper.client_address().unwrap()).await);
        for round in 0..10 {
            let database = format!("db{round}");
            let [first, second] = ["a", "b"].map(|name| {
                let content = Some(table(name));
                [Change::Object { database: database.clone(), object: name.into(), content, version: None }]
            });
            tokio::try_join!(catalog.apply(&first), catalog.apply(&second)).unwrap();
            for name in ["a", "b"] {
                assert_eq!(catalog.get(&database, name).await.unwrap().unwrap().value, table(name));
            }

            let duplicate =
                Change::Database { database, content: Some(DatabaseContent::default()), version: None };
            assert!(matches!(catalog.apply(&[duplicate]).await, Err(Error::Changed { .. })));
        }
    });
}
