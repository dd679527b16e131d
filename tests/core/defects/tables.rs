//! Defects of protected tables.

defects! {
    "trigger trusts the setting" check_write:
        "fencegate.admits(fence, fencegate.newest_hash())"
        => "fencegate.is_token(current_setting('fencegate.token', true))",
        "tables::connection_tokens::psql_writes_with_the_token_of_its_connection" fails "belongs to another fence";
    "trigger can be switched off" create_triggers: "enable always trigger" => "enable trigger",
        "tables::protected_tables::replica_role_does_not_pass" fails "insert into t values (2) left: Ok(0)";
    "old fence of a row is not checked" row_condition:
        "array row_values loop" => "array row_values[:1] loop",
        "tables::rows_of_statements::single_row_of_another_fence_is_found" fails "set fence = 'f' left: Ok(())";
    "two names are one in the column's collation" row_condition:
        "'::text collate \"C\"';\n    row_values" => "'::text';\n    row_values",
        "tables::rows_of_statements::names_are_compared_byte_by_byte" fails "(2, 'F') left: Ok(())";
    "shortcut trusts the setting" admitted_at:
        "fencegate.admits(fence, fencegate.newest_hash())" => "fencegate.newest_hash() is not null",
        "tables::shortcuts::procedure_that_commits_is_refused_after_a_takeover" fails "left: Ok(0)";
    "shortcut of a column takes no lock" admitted_values: "and fencegate.admits(fence, hash)" => "",
        "tables::shortcuts::takeover_ends_an_open_write" fails "the stale transaction has committed";
    "shortcut ignores the old fence of a row" row_condition: "row_values[1] || ' = ' || row_values[2]," => "",
        "tables::rows_of_statements::single_row_of_another_fence_is_found" fails "set fence = 'f' left: Ok(())";
    "shortcut ignores the prefix" admitted_values: "and fence ^@ prefix" => "",
        "tables::shortcuts::token_writes_no_row_whose_value_only_ends_the_name_of_its_fence"
        fails "shop:7 left: Ok(0)";
    "shortcut knows its column by number" admitted_values:
        "and fencegate.condition_column(relation, trigger)"
        => "and (pg_identify_object_as_address('pg_class'::regclass, relation, 2)).object_names[3]",
        "tables::shortcuts::restore_that_renumbers_the_columns_lets_no_row_in" fails "ZF003 .. left: Ok(0)";
    "shortcut of one fence outlives its statement" row_condition:
        "(%L) is distinct from statement_timestamp()" => "(%L) is null",
        "tables::shortcuts::condition_that_was_evaluated_for_an_earlier_statement_fires_the_trigger"
        fails "fence => 'f' left: \"f\"";
    "shortcut of a column outlives its statement" row_condition:
        "fencegate.evaluated_at() = statement_timestamp()" => "true",
        "tables::shortcuts::condition_that_was_evaluated_for_an_earlier_statement_fires_the_trigger"
        fails "fence_column => 'fence' left: \"f\"";
    "shortcut of optional mode outlives its statement" row_condition:
        "'is distinct from statement_timestamp()'" => "'is null'",
        "tables::shortcuts::condition_that_was_evaluated_for_an_earlier_statement_fires_the_trigger"
        fails "optional' left: \"f\"";
    "setting spares a row its check" statement_seed:
        "pg_catalog.uuid_hash_extended(pg_catalog.gen_random_uuid(), 0)" => "7",
        "tables::rows_of_statements::settings_do_not_spare_a_row_its_check" fails "update parent .. left: Ok(0)";
    "old snapshot hides a detached partition" inherits_trigger:
        "and pg_describe_object(t.tableoid, t.oid, 0) is not null" => "",
        "tables::rows_of_statements::old_snapshot_hides_no_change_of_the_layout" fails "delete from u .. left: Ok(0)";
    "rows without row triggers are free" check_rows: "not c.relhassubclass" => "true",
        "tables::rows_of_statements::rows_are_checked_where_row_triggers_are_missing"
        fails "update t set id = 2 left: Ok(0)";
    "new column takes the place of the fence column" check_row: "watched <> '' or" => "",
        "tables::rows_of_statements::column_that_has_taken_the_name_of_the_fence_column_lets_no_row_in"
        fails "left: Ok(0)";
    "partition does not know the column of its trigger" condition_column: "parent <> 0" => "false",
        "tables::rows_of_statements::column_that_has_taken_the_name_of_the_fence_column_lets_no_row_in"
        fails "left: Ok(0)";
    "detached partition lets rows move" wanted_triggers:
        "'p' and by_column" => "'p' and part.level = 0 and by_column",
        "tables::rows_of_statements::row_that_moves_within_a_detached_partition_needs_both_tokens"
        fails "moved .. left: Ok(())";
    "row can move to another fence" check_row: "if after <> before" => "if false",
        "tables::protected_tables::column_names_the_fence_of_each_row" fails "where id = 2 left: Ok(())";
    "prefix is ignored" row_fence: "coalesce(prefix, '') ||" => "",
        "tables::fence_prefixes::only_the_prefixed_fence_writes_a_row" fails "7: .. left: Ok(0)";
    "any role lifts a protection" lift_request: "with check option" => "",
        "tables::lifted_protections::other_role_cannot_forge_a_lift" fails "lift_protection('t') left: Ok(1)";
    "lift outlasts its transaction" is_lifted:
        "l.at = now() and l.transaction = pg_current_xact_id_if_assigned()" => "true",
        "tables::lifted_protections::lift_covers_one_table_in_one_transaction" fails "left: Ok(0)";
    "lift covers a partition of another owner" is_lifted: "(l.relation = is_lifted.relation" => "(true",
        "tables::lifted_protections::lift_covers_a_partition_that_its_transaction_adds"
        fails "theirs values ('b') left: Ok(0)";
    "optional mode accepts an unknown token" check_tokens:
        "elsif not fencegate.is_lifted(relation) then" => "elsif false then",
        "tables::optional_mode::every_token_of_a_write_must_be_current"
        fails "left: Ok(0) right: Err(\"ZF001\")";
    "optional mode does not hold off the next holder" admit_tokens:
        "and fencegate.admits(fence, hash)" => "",
        "tables::optional_mode::takeover_ends_the_open_write_of_a_job_and_spares_the_application"
        fails "the stale transaction has committed";
    "optional mode remembers a token after the commit" admit_tokens:
        "tokens, true);\n    end if" => "tokens, false);\n    end if",
        "tables::optional_mode::earlier_write_does_not_excuse_a_stale_one" fails "values (0) left: Ok(0)";
    "optional mode remembers the token of a lifted write" admit_tokens: "if refused = '{}'" => "if true",
        "tables::optional_mode::lifted_table_does_not_excuse_a_write_to_another_one" fails "left: Ok(0)";
    "optional mode skips the rows of a new partition" tokens_admitted_at: "= '{}'" => "is not null",
        "tables::protected_tables::later_partitions_of_partitions_are_protected"
        fails "insert into p2 values (12) left: Ok(0)";
    "name of another client counts as a token" login_hashes:
        "elsif set_config('application_name', null, true) <> name" => "elsif false",
        "tables::login_hashes::name_that_was_set_after_the_login_is_no_token"
        fails "write to public.t refused";
    "login's hash is not checked beside a token" admit_tokens:
        "login_hashes := array_remove(login_hashes, hash);" => "login_hashes := '{}';",
        "tables::login_hashes::hash_must_be_current_whichever_tokens_the_session_has" fails "left: Ok(0)";
    "optional mode weakens a child" keeps_protection: "<> coalesce(former, '')" => "is null and false",
        "tables::optional_mode::parent_weakens_no_protection_that_a_table_under_it_has_by_itself"
        fails "own optional";
    "disabled trigger goes unnoticed" examine_protections: "and t.tgenabled <> 'A'" => "and false",
        "tables::protected_tables::broken_protections_are_listed"
        fails "disable trigger fencegate_statement left: \"\"";
}
