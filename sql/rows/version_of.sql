-- Returns the version of a row, whatever the session's settings are. In a statement that is not prepared, this
-- call is planned much faster than fencegate.row_version, which Postgres inlines.
create or replace function fencegate.version_of(value anyelement) returns bigint
    language plpgsql stable set timezone = 'UTC' set datestyle = 'ISO' set extra_float_digits = 1
as $$
begin
    return fencegate.row_version(pg_catalog.to_json(value)::text);
end;
$$;
