package level

// WriteFences let a put, a delete and a range delete have fences, without a transaction.
const WriteFences = 10
