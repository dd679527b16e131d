-- Gateways derive the token of an external lock from this value, or from `generation` while it is null. A
-- forced release that leaves the holder alone keeps the generation here before it changes it.
alter table fencegate.current_token add column if not exists external_secret uuid;
