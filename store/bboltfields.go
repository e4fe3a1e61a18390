package store

import (
	"errors"
	"reflect"
	"sync"
	"unsafe"

	"go.etcd.io/bbolt"
)

// bboltFields are private fields of a bbolt.DB that the store changes, because bbolt has no options for them. pageWriter
// and fileMap explain why. The store uses them only with testedBboltVersions.
type bboltFields struct {
	writeAt  *func(b []byte, offset int64) (int, error) // ops.writeAt, which writes pages to the file
	pagePool *sync.Pool                                 // page buffers, or nil if this bbolt version has no pool
	dataref  []byte                                     // the memory map of the file
	data     *unsafe.Pointer                            // start of the memory map, where bbolt reads pages
	datasz   *int                                       // length of the memory map: bbolt remaps a file that becomes longer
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
	if !hasWriteAt || !hasMmapFields {
		return bboltFields{}, errUnsupportedBbolt
	}

	f := bboltFields{
		writeAt: (*func([]byte, int64) (int, error))(unsafe.Pointer(writeAt.UnsafeAddr())),
		dataref: dataref.Bytes(),
		data:    (*unsafe.Pointer)(unsafe.Pointer(data.UnsafeAddr())),
		datasz:  (*int)(unsafe.Pointer(datasz.UnsafeAddr())),
	}
	if pool := dbValue.FieldByName("pagePool"); hasType[sync.Pool](pool) {
		f.pagePool = (*sync.Pool)(unsafe.Pointer(pool.UnsafeAddr()))
	}
	return f, nil
}

// hasType reports whether a field exists and has the type T.
func hasType[T any](field reflect.Value) bool {
	return field.IsValid() && field.Type() == reflect.TypeFor[T]()
}
