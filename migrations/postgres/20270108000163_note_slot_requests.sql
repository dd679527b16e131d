-- The fencegate.waiter_id of the request with which fencegate.acquire_slot has last granted this slot. A retry
-- finds its slot by that, without computing a token for each of the others.
alter table fencegate.current_token add column if not exists slot_request uuid;
