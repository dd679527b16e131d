package service

import (
	"context"
	"encoding/json"

	"fencegate.invalid/fencegate/internal/connection"
)

// selectHolderJSON returns the fields of fencegate.Holder as JSON.
const selectHolderJSON = `select json_build_object(
		'Label', label, 'Number', number, 'LockService', service, 'GrantedAt', granted_at,
		'ExpiresIn', case when expires_at is not null
			then greatest(extract(epoch from expires_at - clock_timestamp()) * 1e9, 1)::bigint end)::text
	from fencegate.fences where name = $1::text and held`

// ScanHolder stores the holder of a fence in dest, if there is one.
func (s *Service) ScanHolder(ctx context.Context, fence string, dest any) error {
	row, err := s.pool.Query(ctx, connection.RequestTimeout, selectHolderJSON, fence)
	if err != nil || row == nil {
		return err
	}
	return json.Unmarshal([]byte(row[0]), dest)
}
