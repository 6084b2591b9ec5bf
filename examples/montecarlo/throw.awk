# Throw `darts` at the unit square. Print their number and how many hit the quarter circle.
# rand() differs between awk implementations.
# So use Park and Miller's generator (1988) for the same result on every node.
function uniform() { state = (state * 48271) % 2147483647; return state / 2147483647 }
BEGIN {
    state = (seed * 7919 + 12345) % 2147483647
    for (i = 0; i < 100; i++) uniform()
    for (i = 0; i < darts; i++) {
        x = uniform(); y = uniform()
        if (x * x + y * y < 1) hits++
    }
    printf "%d %d\n", darts, hits
}
