-- Continues table.sql or function.sql. Finds what the function bodies of `reached` may change in their
-- session. Postgres does not record that, so this searches their text.
, all_sources (source) as materialized (
    select replace(string_agg(source, ' '), '"', '') collate "C" from reached
), known_setting as (
    select name, context from pg_settings
), changeable_setting (name) as (
    select name from known_setting
     where (context = 'user' or context = 'superuser' and current_setting('is_superuser')::bool)
       and name not in ('transaction_isolation', 'transaction_read_only', 'transaction_deferrable')
     union all
    -- Postgres does not list custom settings, such as app.tenant.
    (select lower(custom[1]) collate "default"
       from regexp_matches((table all_sources),
                           '(?:\mset\s+(?:session\s+)?|set_config\s*\(\s*(?:e?''+|\$\w*\$))'
                           '((?:\w|[^[:ascii:]])+(?:\.(?:\w|[^[:ascii:]])+)+)', 'gi') custom
     except select name from known_setting)
), session_change as (
    select from all_sources
     where source ~* '\m(set_config|pg_temp|temp(orary)?\s+(table|view|sequence)|into\s+temp(orary)?|hold)\M'
        -- The word after `set` tells this statement from an update.
        or exists (select from regexp_matches(lower(source), '\m(?:re)?set\s+([\w.]+)', 'g') word
                    where word[1] ~ '\.|^(session|role|time|schema|all)$'
                       or word[1] in (select lower(name) from known_setting))
)
