-- The functions of this folder that programs may call.
grant execute on function
    fencegate.status_report, fencegate.history_report, fencegate.overdue_report, fencegate.setup_warnings
to public;

-- These call the following with the program's own rights.
grant execute on function
    fencegate.drop_empty_column, fencegate.format_section, fencegate.format_table, fencegate.format_time,
    fencegate.format_duration, fencegate.jobs_report
to public;
