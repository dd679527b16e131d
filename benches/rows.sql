-- Copies of `payment` as applications have them. Each is protected, and has a twin `plain_...` that is not.
create table plain_payment (like payment including all);
create table audit (id bigserial primary key, reference text, amount numeric, at timestamptz default now());
create function audit() returns trigger language plpgsql as $$
begin
    insert into audit (reference, amount) values (new.reference, new.amount);
    return null;
end;
$$;
do $$
declare
    side text;
    kind text;
begin
    foreach side in array array['', 'plain_'] loop
        foreach kind in array array['referred', 'audited', 'secured'] loop
            execute format('create table %s%s_payment (like payment including all)', side, kind);
        end loop;
        execute format($sql$
            create table %1$srefund (tenant text, reference text, foreign key (tenant, reference)
                references %1$sreferred_payment on update cascade on delete cascade);
            create trigger audit after update on %1$saudited_payment for each row execute function audit();
            alter table %1$ssecured_payment enable row level security;
            create policy own on %1$ssecured_payment using (tenant = current_setting('app.tenant', true));
        $sql$, side);
    end loop;
end;
$$;
select fencegate.protect(name, fence_column => 'tenant')
  from unnest('{referred_payment, audited_payment, secured_payment}'::regclass[]) name;

-- Row security does not apply to a superuser.
grant usage on schema fencegate to fencegate_gateway;
grant all on all tables in schema fencegate, public to fencegate_gateway;
grant execute on all routines in schema fencegate to fencegate_gateway;
