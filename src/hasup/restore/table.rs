//! Restores one table, with its partitions, indexes and sequences, under a new name next to the current one.
//!
//! Everything happens in one transaction. The relations are created with their old names in staging schemas, so only
//! the schema changes in `pg_dump`'s statements. They are renamed and moved at the end.

use std::collections::{BTreeMap, BTreeSet};

use super::copy::RestoredCopy;
use super::dump::{Dump, Entry};
use super::load::{ATTRIBUTES, LoadRequest, Loaded, load, omit};
use super::sandbox::{ClusterSession, ClusterSql, Loan, Rights, Sandbox, Statement};
use super::sql_text::{NAME_BYTES_MAX, QualifiedName, move_relations, parse_name, quote_name, quote_text, with_suffix};
use super::{ProgressSink, RestoreError};

/// The kinds of entries that make up the copy, apart from [`ATTRIBUTES`].
const RESTORED: [&str; 15] = [
    "CHECK CONSTRAINT",
    "CONSTRAINT",
    "DEFAULT",
    "FOREIGN TABLE",
    "INDEX",
    "INDEX ATTACH",
    "POLICY",
    "ROW SECURITY",
    "SEQUENCE",
    "SEQUENCE OWNED BY",
    "SEQUENCE SET",
    "STATISTICS DATA",
    "TABLE",
    "TABLE ATTACH",
    "TABLE DATA",
];
/// The kinds of entries that are only printed, as they would tie the copy to the live tables or take their names.
const PRINTED: [&str; 4] = ["FK CONSTRAINT", "RULE", "STATISTICS", "TRIGGER"];

/// Lists the table `{oid}`, its descendants, and their indexes and sequences.
const RELATIONS_QUERY: &str = "\
with recursive tables(id) as (select {oid}::oid union select inhrelid from pg_inherits join tables on inhparent = id),
relations(id, table_id) as (
    select id, id from tables
    union select indexrelid, id from pg_index join tables on indrelid = id
    union select objid, id from pg_depend join tables on refobjid = id join pg_class on oid = objid
    where classid = 'pg_class'::regclass and refclassid = classid and deptype in ('a', 'i') and relkind = 'S')
select nspname, relname, id, table_id, pg_get_userbyid(relowner), pg_get_userbyid(nspowner), pg_table_size(id),
    relpersistence
from relations join pg_class c on c.oid = id join pg_namespace n on n.oid = relnamespace order by id <> {oid}, id";

/// A relation of the copy.
#[derive(Debug, Clone)]
struct Relation {
    name: QualifiedName,
    oid: String,
    /// The OID of the table, which for a table is its own.
    table_oid: String,
    owner: String,
    schema_owner: String,
    bytes: u64,
    is_unlogged: bool,
}

impl Relation {
    fn is_table(&self) -> bool {
        self.oid == self.table_oid
    }
}

/// Refuses early if the cluster has no such database.
pub(crate) async fn check(cluster: &dyn ClusterSql, request: &LoadRequest) -> Result<(), RestoreError> {
    request.name_for("table")?;
    let session = ClusterSession::open_maintenance(cluster).await?;
    let found =
        session.run(&format!("select from pg_database where datname = {}", quote_text(&request.database))).await;
    session.close().await;
    if found?.is_empty() {
        let database = &request.database;
        return Err(RestoreError::Refused(format!(
            "the cluster has no database `{database}`. If it was dropped, restore all of it, without --table"
        )));
    }
    Ok(())
}

/// Restores the table that the operator called `table` from `copy`.
pub(crate) async fn restore(
    cluster: &dyn ClusterSql,
    copy: &RestoredCopy,
    request: &LoadRequest,
    table: &str,
    progress: ProgressSink<'_>,
) -> Result<Loaded, RestoreError> {
    let relations = find_relations(copy, &request.database, table).await?;
    request.refuse_foreign_code(copy, &filter_for(&relations)).await?;
    cluster.require_space(relations.iter().map(|relation| relation.bytes).sum()).await?;
    let session = ClusterSession::open(cluster, &request.database).await?;
    let loaded = restore_in(&session, copy, request, &relations, progress).await;
    session.close().await;
    loaded
}

/// Returns the condition on the copy's `pg_class` that selects `relations`.
fn filter_for(relations: &[Relation]) -> String {
    format!("oid in ({})", relations.iter().map(|relation| relation.oid.as_str()).collect::<Vec<_>>().join(","))
}

/// Returns the relations to restore. The first is the table itself.
async fn find_relations(copy: &RestoredCopy, database: &str, text: &str) -> Result<Vec<Relation>, RestoreError> {
    let literal = quote_text(text);
    let as_sql = parse_name(text).map_or("false".to_owned(), |(schema, name)| {
        format!(
            "relname = {} and nspname = {}",
            quote_text(&name),
            schema.map_or("nspname".into(), |it| quote_text(&it))
        )
    });
    // The name is read as SQL first. A shell may have removed its quotes, so it is then tried as it is spelled.
    let mut found = Vec::new();
    for condition in [as_sql, format!("{literal} in (relname::text, nspname || '.' || relname)")] {
        let sql = format!(
            "select c.oid, c.oid::regclass from pg_class c join pg_namespace n on n.oid = relnamespace
             where relkind in ('r', 'p') and relpersistence <> 't' and c.oid >= 16384 and {condition} order by nspname"
        );
        if found.is_empty() {
            found = copy.query(database, &sql).await?;
        }
    }
    let column = |row: &Vec<Option<String>>, at: usize| row.get(at).cloned().flatten().unwrap_or_default();
    let [table] = &found[..] else {
        let names: Vec<_> = found.iter().map(|row| column(row, 1)).collect();
        return Err(RestoreError::Refused(match names.is_empty() {
            true => format!("`{database}` had no table `{text}` at that time. Look for it with --shell, or earlier"),
            false => format!("`{text}` names several tables. Choose one of: {}", names.join(", ")),
        }));
    };
    let rows = copy.query(database, &RELATIONS_QUERY.replace("{oid}", &column(table, 0))).await?;
    let relation = |row| Relation {
        name: QualifiedName { schema: column(row, 0), name: column(row, 1) },
        oid: column(row, 2),
        table_oid: column(row, 3),
        owner: column(row, 4),
        schema_owner: column(row, 5),
        bytes: column(row, 6).parse().unwrap_or_default(),
        is_unlogged: column(row, 7) == "u",
    };
    Ok(rows.iter().map(relation).collect())
}

async fn restore_in(
    session: &ClusterSession<'_>,
    copy: &RestoredCopy,
    request: &LoadRequest,
    relations: &[Relation],
    progress: ProgressSink<'_>,
) -> Result<Loaded, RestoreError> {
    let root = &relations[0];
    let tables = || relations.iter().filter(|relation| relation.is_table());
    let new_names = choose_names(session, request, relations).await?;
    let arguments: Vec<_> = tables().map(|table| format!("--table={}", table.name.quoted())).collect();
    let (mut dump, mut entries) = Dump::start(copy, &request.database, &arguments).await?;
    let printed = select_entries(&mut entries, relations);

    session.run("begin").await?;
    request.refuse_replaced_code(copy, &filter_for(relations), session).await?;
    let enable_event_triggers = disable_event_triggers(session).await?;
    let mut sandbox = Sandbox::create(session).await?;
    let schemas: BTreeMap<_, _> = relations.iter().map(|it| (&it.name.schema, &it.schema_owner)).collect();
    let staging: BTreeMap<_, _> = schemas
        .keys()
        .zip(1..)
        .map(|(schema, at)| (schema.as_str(), format!("{}_{at}", sandbox.unique_name())))
        .collect();
    let staged =
        |relation: &Relation| format!("{}.{}", staging[&*relation.name.schema], quote_name(&relation.name.name));
    session.run(&staging.values().map(|schema| format!("create schema {schema};")).collect::<String>()).await?;
    let names: BTreeSet<_> = relations.iter().map(|relation| &relation.name).collect();
    let new_schema = |name: &QualifiedName| names.contains(name).then(|| staging[&*name.schema].clone());
    for entry in &mut entries {
        for sql in [&mut entry.definition, &mut entry.drop_statement, &mut entry.copy_statement] {
            *sql = move_relations(sql, &new_schema);
        }
        entry.schema = staging.get(&*entry.schema).cloned().unwrap_or_default();
    }
    let privileges = entries.extract_if(.., |entry| entry.kind == "ACL").map(|entry| entry.definition);
    let privileges: String = privileges.collect();
    let staging_list = staging.values().map(|schema| format!("'{schema}'::regnamespace")).collect::<Vec<_>>().join(",");
    let guard = request.foreign_code_guard(&format!("relnamespace in ({staging_list})"));
    let rows = load(&entries, Some(guard), &mut dump, &mut sandbox, progress).await?;

    leave_live_parents(session, &mut sandbox, &staging_list).await?;
    sandbox.finish().await?;
    // The owner's default privileges have applied to the new relations, but the dump's grants start from none.
    let reset = format!(
        "select distinct format('revoke all on %s from %s;', oid::regclass,
             case grantee when 0 then 'public' else grantee::regrole::text end)
         from pg_class, aclexplode(relacl) where relnamespace in ({staging_list}) and grantee <> relowner;
         select format('grant all on %s to %s;', oid::regclass, relowner::regrole)
         from pg_class where relnamespace in ({staging_list}) and relacl is not null"
    );
    let mut script = session.values(&reset).await?.concat() + &privileges;
    for (schema, owner) in schemas {
        if session.run(&format!("select from pg_namespace where nspname = {}", quote_text(schema))).await?.is_empty() {
            script += &format!("create schema {} authorization {};", quote_name(schema), quote_name(owner));
        }
    }
    for (relation, name) in relations.iter().zip(&new_names).filter(|(relation, name)| relation.name.name != **name) {
        script += &format!("alter table {} rename to {};", staged(relation), quote_name(name));
    }
    for (table, name) in relations.iter().zip(&new_names).filter(|(relation, _)| relation.is_table()) {
        let schema = &table.name.schema;
        script +=
            &format!("alter table {}.{} set schema {};", staging[&**schema], quote_name(name), quote_name(schema));
    }
    script.extend(staging.values().map(|schema| format!("drop schema {schema};")));
    session.run(&(script + &enable_event_triggers)).await?;
    let renames = rename_statements(session, &relations[1..], &new_names[1..]).await?;
    let (name, mut advice) = advise(session, root, &new_names[0], &renames, &printed).await?;
    if relations.iter().any(|relation| relation.is_unlogged) {
        advice += "\nBackups hold no rows of unlogged tables.\n";
    }
    session.commit(&name).await?;
    Ok(Loaded { name, rows, advice })
}

/// Keeps the entries of the copy, and returns the statements of the triggers and other parts that it lacks.
fn select_entries(entries: &mut Vec<Entry>, relations: &[Relation]) -> String {
    let root = &relations[0];
    // If the table is itself a partition, its copy stands alone.
    let attaches_root = |entry: &Entry| {
        let is_named = |it: &Relation| it.name.schema == entry.schema && it.name.name == entry.name;
        entry.kind.ends_with(" ATTACH") && relations.iter().any(|it| it.table_oid == root.oid && is_named(it))
    };
    let is_kept = |kind: &str| RESTORED.contains(&kind) || ATTRIBUTES.contains(&kind);
    let omitted = omit(entries, |entry| !is_kept(&entry.kind) || attaches_root(entry));
    entries.retain(|entry| !entry.schema.is_empty());
    let printed = omitted.iter().filter(|entry| PRINTED.contains(&&*entry.kind));
    printed.flat_map(|entry| entry.definition.trim().lines()).map(|line| format!("  {line}\n")).collect()
}

/// Returns a free name for each relation.
async fn choose_names(
    session: &ClusterSession<'_>,
    request: &LoadRequest,
    relations: &[Relation],
) -> Result<Vec<String>, RestoreError> {
    let old = &relations[0].name.name;
    let new = request.name_for(old)?;
    let unique = format!("_{:08x}", uuid::Uuid::new_v4().as_fields().0);
    let candidates = |(index, relation): (usize, &Relation)| {
        let name = &relation.name.name;
        let similar = name.strip_prefix(old).map(|rest| format!("{new}{rest}")).or((*old == new).then(|| name.clone()));
        let others = [with_suffix(name, &request.suffix()), with_suffix(name, &format!("{unique}_{index}"))];
        let all = similar.into_iter().chain(others).filter(|name| name.len() <= NAME_BYTES_MAX);
        let all = all.map(|name| QualifiedName { schema: relation.name.schema.clone(), name });
        all.take(if index == 0 { 1 } else { 3 }).collect::<Vec<_>>()
    };
    let candidates: Vec<_> = relations.iter().enumerate().map(candidates).collect();
    let list: Vec<_> = candidates.iter().flatten().map(|name| quote_text(&name.quoted())).collect();
    let sql = format!(
        "select name from unnest(array[{}]) name where to_regclass(name) is not null or to_regtype(name) is not null",
        list.join(",")
    );
    let mut taken: BTreeSet<_> = session.values(&sql).await?.into_iter().collect();
    let staged: BTreeSet<_> = relations.iter().map(|relation| &relation.name).collect();
    let choose = |(candidates, relation): (&Vec<QualifiedName>, &Relation)| {
        let mut free = candidates.iter().filter(|name| **name == relation.name || !staged.contains(name));
        let chosen = free.find(|name| taken.insert(name.quoted())).map(|name| name.name.clone());
        chosen.ok_or_else(|| RestoreError::Refused(format!("`{new}` exists already. Choose another name with --as")))
    };
    candidates.iter().zip(relations).map(choose).collect()
}

/// Disables the database's event triggers, which would run as the superuser, and returns the statements that enable
/// them again. No other session sees the change.
async fn disable_event_triggers(session: &ClusterSession<'_>) -> Result<String, RestoreError> {
    let statements = async |action: &str| {
        let sql = format!(
            "select format('alter event trigger %I %s;', evtname, {action}) from pg_event_trigger where evtenabled <> 'D'"
        );
        session.values(&sql).await.map(|statements| statements.concat())
    };
    let mode = "case evtenabled when 'A' then 'enable always' when 'R' then 'enable replica' else 'enable' end";
    let enable = statements(mode).await?;
    session.run(&statements("'disable'").await?).await?;
    Ok(enable)
}

/// Ends the inheritance from tables that are not restored, in which the copy's rows would otherwise appear.
async fn leave_live_parents(
    session: &ClusterSession<'_>,
    sandbox: &mut Sandbox<'_>,
    staging_list: &str,
) -> Result<(), RestoreError> {
    let sql = format!(
        "select pg_get_userbyid(child.relowner), child.relnamespace::regnamespace,
             format('alter table %s no inherit %s', inhrelid::regclass, inhparent::regclass)
         from pg_inherits join pg_class child on child.oid = inhrelid join pg_class parent on parent.oid = inhparent
         where child.relnamespace in ({staging_list}) and parent.relnamespace not in ({staging_list})"
    );
    for row in session.values(&sql).await?.chunks_exact(3) {
        let loans = BTreeSet::from([Loan::UseSchema(row[1].clone())]);
        let rights = Rights::Owner { role: row[0].clone(), loans };
        let label = "the table without its parent".to_owned();
        sandbox.push(Statement { label, sql: row[2].clone(), rights, adds_object: false }).await?;
    }
    Ok(())
}

/// Returns the statements that give indexes, sequences and partitions their old names, as far as those are free.
async fn rename_statements(
    session: &ClusterSession<'_>,
    relations: &[Relation],
    new_names: &[String],
) -> Result<String, RestoreError> {
    let query = |(relation, new): (&Relation, &String)| {
        let [schema, old, new] = [&relation.name.schema, &relation.name.name, new].map(|name| quote_text(name));
        format!(
            "select format(E'  ALTER TABLE %I.%I RENAME TO %I;\\n', {schema}, {new}, {old})
             where to_regclass(format('%I.%I', {schema}, {old})) is null;"
        )
    };
    Ok(session.values(&relations.iter().zip(new_names).map(query).collect::<String>()).await?.concat())
}

/// Returns the copy's name as SQL, and the instructions for putting its rows back.
async fn advise(
    session: &ClusterSession<'_>,
    root: &Relation,
    new_name: &str,
    renames: &str,
    printed: &str,
) -> Result<(String, String), RestoreError> {
    let QualifiedName { schema, name } = &root.name;
    let [schema, old, new, aside] = [schema, name, new_name, &with_suffix(name, "_replaced")].map(quote_text);
    let sql = format!(
        "with names as (select format('%I.%I', {schema}, {old}) as live, format('%I.%I', {schema}, {new}) as copy)
         select live, copy, quote_ident({old}), quote_ident({aside}), to_regclass(live) is not null,
             exists (select from pg_index where indrelid = to_regclass(live) and indisunique 
                 and indimmediate and indpred is null),
             coalesce((select string_agg(quote_ident(attname), ', ' order by attnum) from pg_attribute
                 where attrelid = copy::regclass and attnum > 0 and not attisdropped and attgenerated = ''), '')
         from names"
    );
    let values = session.values(&sql).await?;
    let [live, copy, old, aside, exists, has_key, columns] = &values[..] else {
        return Err(RestoreError::Disconnected("its response is incomplete".to_owned()));
    };
    let (owner, rename) = (&root.owner, format!("ALTER TABLE {copy} RENAME TO {old};"));
    let mut advice = if live == copy {
        String::new()
    } else if exists == "t" {
        let missing = match has_key.as_str() {
            "t" => "ON CONFLICT DO NOTHING".to_owned(),
            _ => format!("EXCEPT ALL SELECT {columns} FROM {live}"),
        };
        format!(
            "To put missing rows back, connect as {owner} and run:\n  \
             INSERT INTO {live} ({columns}) OVERRIDING SYSTEM VALUE\n    SELECT {columns} FROM {copy} {missing};\n  \
             DROP TABLE {copy};\n\n\
             Or, to replace the whole table (views and foreign keys keep pointing to the replaced one):\n  \
             BEGIN; ALTER TABLE {live} RENAME TO {aside}; {rename} COMMIT;\n"
        )
    } else {
        format!("To put the table back, run:\n  {rename}\n{renames}")
    };
    if !printed.is_empty() {
        advice +=
            &format!("\nThe copy lacks the following. To use it as {live}, connect as {owner} and run:\n{printed}");
    }
    Ok((copy.clone(), advice))
}
