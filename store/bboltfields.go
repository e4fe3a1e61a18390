package store

import (
	"errors"
	"reflect"
	"sync"
	"unsafe"

	"go.etcd.io/bbolt"
)

// bboltFields are private fields of a bbolt.DB that the store accesses, because bbolt has no options for them. pageWriter
// and fileMap explain why. The store uses them only with testedBboltVersions.
type bboltFields struct {
	writeAt  *func(b []byte, offset int64) (int, error) // ops.writeAt, which writes pages to the file
	pagePool *sync.Pool                                 // page buffers, or nil if this bbolt version has no pool
	dataref  []byte                                     // the memory map of the file
	data     *unsafe.Pointer                            // start of the memory map, where bbolt reads pages
	datasz   *int                                       // length of the memory map: bbolt remaps a file that becomes longer
	isFree   func(page uint64) bool                     // reports whether a page is free, or pending release
	freedBy  func(txid int) []uint64                    // returns the pages that the open write transaction has freed
}

// errUnsupportedBbolt means that the binary was built with a bbolt version that lacks one of the fields.
var errUnsupportedBbolt = errors.New("unsupported bbolt version (its memory map or write internals differ): build with the version in go.mod")

// bboltFieldsOf returns the private fields of db, or errUnsupportedBbolt.
func bboltFieldsOf(db *bbolt.DB) (bboltFields, error) {
	dbValue := reflect.ValueOf(db).Elem()
	ops := dbValue.FieldByName("ops")
	if ops.Kind() != reflect.Struct {
		return bboltFields{}, errUnsupportedBbolt
	}

	writeAt := ops.FieldByName("writeAt")
	dataref := dbValue.FieldByName("dataref")
	data := dbValue.FieldByName("data")
	datasz := dbValue.FieldByName("datasz")
	hasWriteAt := hasType[func([]byte, int64) (int, error)](writeAt)
	hasMmapFields := hasType[[]byte](dataref) && data.Kind() == reflect.Pointer && hasType[int](datasz)
	isFree := freelistLookup(dbValue.FieldByName("freelist"), (*bbolt.Bucket).Root)
	freedBy := pendingLookup(dbValue.FieldByName("freelist"))
	if !hasWriteAt || !hasMmapFields || isFree == nil || freedBy == nil {
		return bboltFields{}, errUnsupportedBbolt
	}

	f := bboltFields{
		writeAt: (*func([]byte, int64) (int, error))(unsafe.Pointer(writeAt.UnsafeAddr())),
		dataref: dataref.Bytes(),
		data:    (*unsafe.Pointer)(unsafe.Pointer(data.UnsafeAddr())),
		datasz:  (*int)(unsafe.Pointer(datasz.UnsafeAddr())),
		isFree:  isFree,
		freedBy: freedBy,
	}
	if pool := dbValue.FieldByName("pagePool"); hasType[sync.Pool](pool) {
		f.pagePool = (*sync.Pool)(unsafe.Pointer(pool.UnsafeAddr()))
	}
	return f, nil
}

// freelistLookup returns the Freed method of the freelist in field, or nil if there is none. Unlike Tx.Page, it does not read
// the page. The second argument only lets the compiler infer bbolt's internal type for page IDs.
func freelistLookup[PageID ~uint64](field reflect.Value, _ func(*bbolt.Bucket) PageID) func(page uint64) bool {
	if !field.IsValid() {
		return nil
	}
	value := reflect.NewAt(field.Type(), unsafe.Pointer(field.UnsafeAddr())).Elem().Interface()
	freelist, ok := value.(interface{ Freed(PageID) bool })
	if !ok {
		return nil
	}
	return func(page uint64) bool { return freelist.Freed(PageID(page)) }
}

// pendingLookup returns a function that reads pending[txid].ids of the freelist in field, or nil if there is no such map.
func pendingLookup(field reflect.Value) func(txid int) []uint64 {
	if field.Kind() != reflect.Interface || field.IsNil() {
		return nil
	}
	pending := reflect.Indirect(field.Elem()).FieldByName("pending")
	if pending.Kind() != reflect.Map {
		return nil
	}

	return func(txid int) []uint64 {
		entry := pending.MapIndex(reflect.ValueOf(txid).Convert(pending.Type().Key()))
		if !entry.IsValid() {
			return nil
		}
		ids := entry.Elem().FieldByName("ids")
		pages := make([]uint64, ids.Len())
		for i := range pages {
			pages[i] = ids.Index(i).Uint()
		}
		return pages
	}
}

// hasType reports whether a field exists and has the type T.
func hasType[T any](field reflect.Value) bool {
	return field.IsValid() && field.Type() == reflect.TypeFor[T]()
}
