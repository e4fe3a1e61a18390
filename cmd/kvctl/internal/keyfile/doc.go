// Package keyfile reads and writes key-value dumps in the kvd, etcd and Consul formats.
//
// [Open] detects the format from the content: JSON lines, the output of "kvctl range -o json" or "consul kv export", CSV,
// or an etcd snapshot. All but snapshots may be compressed. Text files may come from any editor or spreadsheet, so they
// can have a byte-order mark, use UTF-16 or a specified code page, and separate fields with semicolons or tabs. Ambiguous
// content is rejected with an error that includes the line number.
package keyfile
