# Writes public clinical tables of R's survival package, their design matrices, and R's results for the pooled rows.
# Usage: Rscript formula_reference.R DIRECTORY INTERVAL HORIZON
library(survival)
library(splines)

arguments <- commandArgs(trailingOnly = TRUE)
interval <- as.numeric(arguments[2])
horizon <- as.numeric(arguments[3])
knots <- c(52, 58, 64, 70)

# colon has two rows per patient, and pbcseq has one per visit. In every table, x has missing values.
tables <- list(
  colon = with(colon, data.frame(id, time, event = status, group = letters[rx], flag = sex, age, x = nodes, y = extent)),
  pbcseq = with(pbcseq, data.frame(
    id, time = futime - day, event = 1 * (status == 2), group = letters[trt + 1], flag = hepato, age, x = chol, y = albumin
  )),
  flchain = with(flchain, data.frame(
    id = seq_along(age), time = futime, event = death, group = letters[sex], flag = 1 * (flc.grp > 5), age,
    x = creatinine, y = kappa
  ))
)

# A natural spline whose coefficients compare each knot with the first.
spline <- function(age) {
  basis <- function(values) ns(values, knots = knots[2:3], Boundary.knots = range(knots))
  basis(age) %*% solve(basis(knots[-1]))
}

distance <- function(a, b) {
  if (is.numeric(a)) return(abs(mean(a, na.rm = TRUE) - mean(b, na.rm = TRUE)) / sqrt((var(a, na.rm = TRUE) + var(b, na.rm = TRUE)) / 2))
  p <- c(prop.table(table(a)))[-1]
  q <- c(prop.table(table(b)))[-1]
  sqrt(mahalanobis(p, q, (diag(p + q, length(p)) - p %o% p - q %o% q) / 2))
}

for (name in names(tables)) for (repeats in c("first", "cluster")) {
  save <- function(value, part) {
    write.csv(value, file.path(arguments[1], paste(name, repeats, part, "csv", sep = ".")), row.names = FALSE)
  }
  rows <- transform(tables[[name]], site = id %% 3)
  save(rows, "rows")
  rows$group <- relevel(factor(rows$group), "b")
  first <- rows[!duplicated(rows$id), ]
  save(lapply(first[c("age", "x", "group")], function(v) distance(v[which(first$flag == 0)], v[which(first$flag == 1)])), "smd")

  rows <- na.omit(if (repeats == "first") first else rows)
  terms <- "group * flag + spline(age) + log(x + 1) + I(x / 10)"
  save(cbind(rows[c("id", "time", "event", "y")], model.matrix(as.formula(paste("~", terms)), rows)), "design")

  rows$event <- rows$event * (rows$time <= horizon)
  rows$time <- pmin(rows$time, horizon)
  rows$rounded <- pmax(1, ceiling(rows$time / interval)) * interval
  for (stratified in c(TRUE, if (repeats == "first") FALSE)) for (ties in c("efron", "breslow")) {
    formula <- paste(
      if (stratified) "Surv(time, event) ~ strata(site) +" else "Surv(rounded, event) ~",
      terms, if (repeats == "cluster") "+ cluster(id)"
    )
    fit <- coxph(as.formula(formula), rows, ties = ties, control = coxph.control(eps = 1e-11, toler.chol = 1e-13))
    save(data.frame(estimate = coef(fit), vcov(fit)), paste0("cox-", ties, "-", 1 * stratified))
    if (repeats == "first") save(cox.zph(fit, transform = "identity")$table, paste0("zph-", ties, "-", 1 * stratified))
  }
}
