// Package ca issues certificates for package secure: for "kvctl cert", for nodes that share a cluster key, and for tests.
package ca
