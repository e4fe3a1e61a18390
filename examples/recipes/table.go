package main

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"

	"github.com/kvd-io/kvd/client"
)

var errDuplicate = errors.New("duplicate value in a unique index")

// table stores the records of each tenant as JSON. An index omits the records for which its function returns "".
type table[T any] struct {
	name    string
	unique  map[string]func(T) string // across all tenants
	indexes map[string]func(T) string // within a tenant
}

// Escaping keeps a slash or a brace in a name from reaching the keys of another tenant or value.
func tenantRoot(tenant string) string { return "{" + url.PathEscape(tenant) + "}/" }

func (t table[T]) prefix(tenant string) string { return tenantRoot(tenant) + t.name + "/" }

func (t table[T]) indexPrefix(tenant, index, value string) string {
	return tenantRoot(tenant) + t.name + "-by-" + index + "/" + url.PathEscape(value) + "/"
}

func (t table[T]) uniqueKey(index, value string) string {
	return "unique/" + t.name + "/" + index + "/" + url.PathEscape(value)
}

// entries returns the keys of a record's index entries. The value of each is the key of the record.
func (t table[T]) entries(tenant, id string, record *T) (keys []string) {
	if record == nil {
		return nil
	}
	for index, valueOf := range t.unique {
		if value := valueOf(*record); value != "" {
			keys = append(keys, t.uniqueKey(index, value))
		}
	}
	for index, valueOf := range t.indexes {
		if value := valueOf(*record); value != "" {
			keys = append(keys, t.indexPrefix(tenant, index, value)+id)
		}
	}
	return keys
}

// get returns the records that exist, by ID.
func (t table[T]) get(tx *client.Tx, tenant string, ids ...string) (map[string]*T, error) {
	var keys []string
	for _, id := range ids {
		keys = append(keys, t.prefix(tenant)+id)
	}
	found, err := tx.GetMany(keys)
	if err != nil {
		return nil, err
	}

	records := make(map[string]*T)
	for key, kv := range found {
		record := new(T)
		if err := json.Unmarshal(kv.Value, record); err != nil {
			return nil, fmt.Errorf("%s: %w", key, err)
		}
		records[strings.TrimPrefix(key, t.prefix(tenant))] = record
	}
	return records, nil
}

// find returns the record of any tenant that has a value in a unique index, or client.ErrNotFound.
func (t table[T]) find(tx *client.Tx, index, value string) (record T, err error) {
	entry, err := tx.Get(t.uniqueKey(index, value))
	if err != nil {
		return record, err
	}
	kv, err := tx.Get(string(entry.Value))
	if err != nil {
		return record, err
	}
	err = json.Unmarshal(kv.Value, &record)
	return record, err
}

// set writes records by ID, and deletes those that are nil. It makes two reads for any number of them.
func (t table[T]) set(tx *client.Tx, tenant string, records map[string]*T) error {
	old, err := t.get(tx, tenant, slices.Collect(maps.Keys(records))...)
	if err != nil {
		return err
	}
	if err := t.reindex(tx, tenant, old, records); err != nil {
		return err
	}

	// A call on tx that fails also fails the transaction, so the writes need no checks of their own.
	for id, record := range records {
		if record == nil {
			_ = tx.Delete(t.prefix(tenant) + id)
			continue
		}
		data, err := json.Marshal(record)
		if err != nil {
			return err
		}
		_ = tx.Put(t.prefix(tenant)+id, data)
	}
	return nil
}

// reindex compares with the stored entries, so it also adds those of an index that is newer than a record.
func (t table[T]) reindex(tx *client.Tx, tenant string, old, records map[string]*T) error {
	var oldEntries []string
	wanted, isChanged := make(map[string]string), make(map[string]bool)
	for id, record := range records {
		isChanged[t.prefix(tenant)+id] = true
		oldEntries = append(oldEntries, t.entries(tenant, id, old[id])...)
		for _, key := range t.entries(tenant, id, record) {
			if wanted[key] != "" {
				return fmt.Errorf("%w: %s", errDuplicate, key)
			}
			wanted[key] = t.prefix(tenant) + id
		}
	}

	stored, err := tx.GetMany(slices.AppendSeq(oldEntries, maps.Keys(wanted)))
	if err != nil {
		return err
	}
	for key, kv := range stored {
		switch isOwn := isChanged[string(kv.Value)]; {
		case !isOwn && wanted[key] != "":
			return fmt.Errorf("%w: %s", errDuplicate, key)
		case isOwn && wanted[key] == "":
			_ = tx.Delete(key)
		}
	}
	for key, owner := range wanted {
		if string(stored[key].Value) != owner {
			_ = tx.Put(key, []byte(owner))
		}
	}
	return nil
}

// page returns up to limit records that have a value in an index, in the order of their IDs. cursor is empty, or the
// next of the previous page. Unlike a page token, it does not expire. next is empty after the last page.
func (t table[T]) page(
	ctx context.Context, c *client.Client, tenant, index, value, cursor string, limit int,
) (records []T, next string, _ error) {
	prefix := t.indexPrefix(tenant, index, value)
	from, err := base64.RawURLEncoding.DecodeString(cursor)
	if err != nil {
		return nil, "", fmt.Errorf("invalid cursor: %w", err)
	}
	page, err := c.RangePage(ctx, client.Prefix(prefix), client.From(prefix+string(from)), client.Limit(limit))
	if err != nil || len(page.KVs) == 0 {
		return nil, "", err
	}

	var keys []string
	for _, entry := range page.KVs {
		keys = append(keys, string(entry.Value))
	}
	found, err := c.GetMany(ctx, keys, client.AtRevision(page.Revision))
	if err != nil {
		return nil, "", err
	}
	records = make([]T, len(keys))
	for i, key := range keys {
		if err := json.Unmarshal(found.KVs[key].Value, &records[i]); err != nil {
			return nil, "", fmt.Errorf("%s: %w", key, err)
		}
	}

	if page.NextToken != "" {
		lastID := strings.TrimPrefix(page.KVs[len(keys)-1].Key, prefix)
		next = base64.RawURLEncoding.EncodeToString([]byte(lastID + "\x00"))
	}
	return records, next, nil
}

// migrate rewrites all records of a tenant, with one transaction per batch. change returns nil to delete a record.
// It can see a record again after a conflict or a rerun, so it must accept its own results.
func (t table[T]) migrate(ctx context.Context, c *client.Client, tenant string, batch int, change func(T) *T) error {
	prefix := t.prefix(tenant)
	for from := prefix; ; {
		var ids []string
		_, err := c.Transact(ctx, func(tx *client.Tx) error {
			ids = nil
			for kv, err := range tx.Range(client.Prefix(prefix), client.From(from), client.Limit(batch)) {
				if err != nil {
					return err
				}
				ids = append(ids, strings.TrimPrefix(kv.Key, prefix))
			}

			records, err := t.get(tx, tenant, ids...) // no request: the range has returned them
			if err != nil {
				return err
			}
			for id, record := range records {
				records[id] = change(*record)
			}
			return t.set(tx, tenant, records)
		})
		if err != nil || len(ids) == 0 {
			return err
		}
		from = prefix + ids[len(ids)-1] + "\x00"
	}
}
